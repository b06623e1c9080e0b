"""The fsyncs that an engine runs in the background, one at a time and in order."""

from collections import deque
from collections.abc import Callable

from kvbus.ports.background_sync import Syncer
from kvbus_storage.engine_state import EngineState


class SyncQueue:
    """A queue of background fsyncs. ``syncer`` runs them, and is None if the engine fsyncs in its own thread.

    Invariant: a file is not written, truncated, synced or closed while its fsync is in the queue. The reason is that
    the kernel reports a failed fsync to only one call, so a second call could succeed although data was lost.
    """

    __slots__ = ("_queue", "_state", "is_busy", "syncer")

    def __init__(self, state: EngineState) -> None:
        self._state = state
        self.syncer: Syncer | None = None
        # The first entry is in flight.
        self._queue: deque[tuple[Callable[[], None], Callable[[], None]]] = deque()
        # Whether an fsync is in flight.
        self.is_busy = False

    def submit(self, sync: Callable[[], None], done: Callable[[], None]) -> None:
        """Queue ``sync``. After ``sync`` has succeeded, ``done`` runs in the engine's thread and must not block."""
        assert self.syncer is not None, "the engine has a syncer"
        self._queue.append((sync, done))
        if not self.is_busy:
            self.is_busy = True
            self.syncer.begin(sync)

    def finish_first(self) -> None:
        """Wait for the fsync in flight, and start the next one.

        Raises:
            OSError: The fsync failed. The engine has stopped.
        """
        assert self.syncer is not None, "the engine has a syncer"
        _, done = self._queue.popleft()
        self.is_busy = False
        try:
            self.syncer.wait()
        except OSError as error:
            self._queue.clear()
            self._state.stop(error)
            raise
        if self._queue:
            self.is_busy = True
            self.syncer.begin(self._queue[0][0])
        done()

    def drain(self) -> None:
        """Block until the queue is empty.

        Raises:
            OSError: An fsync failed. The engine has stopped.
        """
        while self._queue:
            self.finish_first()
