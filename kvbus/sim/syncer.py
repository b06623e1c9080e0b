"""The fsync thread of a simulated node."""

from collections.abc import Callable
from functools import partial


class VirtualSyncer:
    """A simulated :class:`~kvbus.ports.background_sync.Syncer`.

    ``schedule`` runs a callback after the duration of one fsync, and ``on_end`` wakes the node. An fsync takes effect
    only when the engine calls :meth:`wait`. A power failure can therefore lose the data until the last possible moment.

    Attributes:
        blocking_waits: How often the engine waited for an unfinished fsync. Each such wait would block a real node.
    """

    def __init__(self, schedule: Callable[[Callable[[], None]], None], on_end: Callable[[], None]) -> None:
        self._schedule, self._on_end = schedule, on_end
        self._sync: Callable[[], None] | None = None
        self._number = self.blocking_waits = 0
        self.has_ended = False

    @property
    def is_busy(self) -> bool:
        """Whether an fsync is in flight."""
        return self._sync is not None

    def begin(self, sync: Callable[[], None]) -> None:
        assert self._sync is None, "only one fsync is in flight"
        self._sync = sync
        self._schedule(partial(self._end, self._number))

    def wait(self) -> None:
        """Perform the fsync now."""
        sync, self._sync = self._sync, None
        assert sync is not None, "an fsync is in flight"
        self.blocking_waits += not self.has_ended
        self._number, self.has_ended = self._number + 1, False
        sync()

    def _end(self, number: int) -> None:
        if number == self._number:
            self.has_ended = True
        self._on_end()
