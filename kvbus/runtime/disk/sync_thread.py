"""The thread that runs the engine's fsyncs, so that a slow disk does not block the event loop."""

import os
from collections.abc import Callable
from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue
from threading import Thread
from time import monotonic


class SyncThread:
    """A :class:`~kvbus.ports.background_sync.Syncer`. The thread starts with the first fsync.

    ``descriptor`` becomes readable when an fsync finishes, unless :meth:`wait_briefly` is waiting for that fsync.
    The event loop blocks on an fsync for at most ``fast_seconds``, and only if the previous fsync took less time.
    """

    def __init__(self, fast_seconds: float = 0.002) -> None:
        self._fast_seconds = fast_seconds
        self.descriptor, self._signal = os.pipe()
        os.set_blocking(self.descriptor, False)
        os.set_blocking(self._signal, False)
        self._requests = SimpleQueue[Callable[[], None] | None]()
        self._completions = SimpleQueue[None]()
        self._thread: Thread | None = None
        # The thread writes these three fields before it adds to ``_completions``.
        self.has_ended = False
        self._error: Exception | None = None
        self._last_seconds = 0.0
        # When the fsync in flight began. It is inf if there is none.
        self.started_at = inf
        self._is_worth_waiting = self._is_awaited = False

    def begin(self, sync: Callable[[], None]) -> None:
        """Start ``sync`` in the thread."""
        if self._thread is None:
            self._thread = Thread(target=self._run, name="fsync", daemon=True)
            self._thread.start()
        self._is_worth_waiting = self._last_seconds < self._fast_seconds
        self._requests.put(sync)

    def wait(self) -> None:
        self._completions.get()
        self._is_worth_waiting = self.has_ended = False
        if self._error is not None:
            raise self._error

    def wait_briefly(self) -> bool:
        """If the disk is fast, wait once for the fsync in flight. Return whether it has ended.

        Waiting hands the interpreter lock to the thread at once, saves a wake-up of the event loop, and lets input
        accumulate into larger batches. A disk that suddenly stalls costs only one bounded wait.
        """
        if not self._is_worth_waiting:
            return False
        self._is_worth_waiting, self._is_awaited = False, True
        try:
            self._completions.put(self._completions.get(timeout=self._fast_seconds))
        except Empty:
            pass
        else:
            self._is_awaited = False
            return True
        # No completion can be missed, because the thread reads this flag after it has added to ``_completions``. Either
        # the thread sees False and writes to the pipe, or ``has_ended`` is already true below.
        self._is_awaited = False
        return self.has_ended

    def clear_signal(self) -> None:
        """Make ``descriptor`` unreadable again."""
        with suppress(BlockingIOError):
            os.read(self.descriptor, 4096)

    def close(self) -> None:
        """Stop the thread after the fsync in flight, and release the descriptors."""
        if self._thread is not None:
            self._requests.put(None)
            self._thread.join()
        os.close(self.descriptor)
        os.close(self._signal)

    def _run(self) -> None:
        while (sync := self._requests.get()) is not None:
            self.started_at = monotonic()
            try:
                sync()
            except Exception as error:
                self._error = error
            self._last_seconds, self.started_at = monotonic() - self.started_at, inf
            self.has_ended = True
            self._completions.put(None)
            if not self._is_awaited:
                # A write to a full pipe may be skipped, because that pipe is already readable.
                with suppress(BlockingIOError):
                    os.write(self._signal, b"\0")
