"""Callbacks that wait for the commit log, so that no write is acknowledged before it is durable."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from kvbus.core.tick import Effects, Tick
from kvbus.core.types import Lsn
from kvbus.ports.background_sync import BackgroundSync
from kvbus.ports.engine import Engine

Durable = Callable[[bool, float, Effects], None]
"""A callback with three arguments: whether the batch is durable, the current time and the step's effects.

The first argument is False if the batch could not be appended to the log.
"""


def may_drop_range(engine: Engine) -> bool:
    """Return whether a step may call ``engine.drop_range`` now. If not, the caller must try again in a later step.

    ``drop_range`` commits all queued batches. If that commit failed, the rest of the step would not notice the
    rollback. The call is therefore allowed only when all batches are already durable. A busy node never reaches that
    state while it fsyncs in the background, so this function asks the engine to switch to blocking commits.
    """
    if engine.applied_lsn <= engine.durable_lsn:
        return True
    if isinstance(engine, BackgroundSync):
        engine.request_blocking_commits()
    return False


class CommitWaiters:
    """The callbacks of one mode that wait for the engine's commit log.

    Invariant: each registered callback runs exactly once, in log order.
    """

    def __init__(self, engine: Engine) -> None:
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
