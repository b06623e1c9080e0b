"""Per-key locks that serialize the ``modify`` calls of threads that share a client."""

from __future__ import annotations

import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from threading import Lock, get_ident

from kvbus.client.api.procedures import Turn
from kvbus.client.sync.modify_queues import KeyQueues


class ModifyLocks:
    """The threads of one process that are in ``modify``. Calls on the same key run in arrival order.

    A nested call on the same thread, from a merge function or a signal handler, does not wait. Waiting could deadlock,
    because the holder of the key's lock may be waiting for this thread.
    """

    def __init__(self) -> None:
        self._process = os.getpid()
        self._guard = Lock()
        self._queues: KeyQueues[Lock] = KeyQueues()
        self._threads: set[int] = set()

    @contextmanager
    def hold(self, turn: Turn, clock: Callable[[], float]) -> Generator[float | None]:
        """Hold the key's lock for the duration of the block. Yield the seconds waited, or None after a timeout."""
        thread = get_ident()
        if thread in self._threads:
            yield 0.0
            return
        mine = Lock()
        mine.acquire()
        try:
            # Register the thread first, so that a signal handler does not try to acquire the guard from here on.
            self._threads.add(thread)
            with self._guard:
                has_turn = self._queues.join(turn.place, mine)
            if has_turn:
                yield 0.0
            else:
                begun = clock()
                yield clock() - begun if mine.acquire(timeout=turn.max_wait_seconds) else None
        finally:
            # If the process has forked in the meantime, the guard may be held by a thread that the child does not have.
            if os.getpid() == self._process:
                self._leave(turn, mine)
            self._threads.discard(thread)

    def _leave(self, turn: Turn, mine: Lock) -> None:
        with self._guard:
            following = self._queues.leave(turn.place, mine)
        if following is not None:
            following.release()
