"""Callbacks that wait for the commit log, so that no write is acknowledged before it is durable."""

from collections import deque
from collections.abc import Callable
from typing import Protocol

from kvbus.core.tick import Effects, Tick
from kvbus.core.types import Lsn

Durable = Callable[[bool, float, Effects], None]
"""A callback with three arguments: whether the batch is durable, the current time and the step's effects.

The first argument is False if the batch could not be appended to the log.
"""


class LogPositions(Protocol):
    """The part of a storage engine that reports how far its commit log has been applied and synced."""

    @property
    def applied_lsn(self) -> Lsn:
        """The log sequence number of the newest batch that reads can see."""
        ...

    @property
    def durable_lsn(self) -> Lsn:
        """The log sequence number of the newest batch that is durable."""
        ...


class CommitWaiters:
    """The callbacks of one mode that wait for the engine's commit log.

    Invariant: each registered callback runs exactly once, in log order.
    """

    def __init__(self, engine: LogPositions) -> None:
        self._engine = engine
        self._waiting: deque[tuple[Lsn, Durable]] = deque()

    def when_durable(self, lsn: Lsn, act: Durable) -> None:
        """Run ``act`` as soon as the commit log is durable up to ``lsn``."""
        self._waiting.append((lsn, act))

    def when_synced(self, act: Durable, now: float, out: Effects) -> None:
        """Run ``act`` once every write that reads can see now is durable. If all are durable, run it immediately."""
        unsynced = self.unsynced()
        if unsynced is None:
            act(True, now, out)
        else:
            self.when_durable(unsynced, act)

    def unsynced(self) -> Lsn | None:
        """Return the log sequence number of the newest batch that reads can see but that is not durable, or None."""
        applied = self._engine.applied_lsn
        return applied if applied > self._engine.durable_lsn else None

    def take(self, tick: Tick, out: Effects) -> None:
        """Run the callbacks for a finished commit: first those of durable batches, then those of failed batches."""
        waiting = self._waiting
        if tick.persisted is not None:
            while waiting and waiting[0][0] <= tick.persisted:
                waiting.popleft()[1](True, tick.now, out)
        if tick.append_failed:
            self._waiting = deque()
            for _, act in waiting:
                act(False, tick.now, out)
