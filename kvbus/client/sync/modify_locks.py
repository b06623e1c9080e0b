"""Whose turn it is among threads that modify a key through one client."""

from __future__ import annotations

import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from threading import Lock, get_ident

from kvbus.client.api.modify import Modification
from kvbus.client.api.modify_queues import KeyQueues


class ModifyingThreads:
    """The threads of one process that are in ``modify``: of those on one key, who came first goes first.

    A call within another one of the same thread, by its merge function or a signal's handler, waits for nobody: who
    has the turn may be waiting for this thread.
    """

    def __init__(self) -> None:
        self._process = os.getpid()
        self._guard = Lock()
        self._queues: KeyQueues[Lock] = KeyQueues()
        self._threads: set[int] = set()

    @contextmanager
    def turn(self, change: Modification, clock: Callable[[], float]) -> Generator[None]:
        """Wait for the turn, and have it in the block.

        Raises:
            Conflict: it did not come in time.
        """
        thread = get_ident()
        if thread in self._threads:
            yield
            return
        mine = Lock()
        mine.acquire()
        try:
            # First of all: from here on a signal's handler must not ask for the guard.
            self._threads.add(thread)
            with self._guard:
                has_turn = self._queues.join(change.place, mine)
            if not has_turn:
                begun = clock()
                has_turn = mine.acquire(timeout=change.patience)
                change.begin(has_turn, clock() - begun)
            yield
        finally:
            # In a child that was forked meanwhile, a thread that it does not have may hold the guard.
            if os.getpid() == self._process:
                self._leave(change, mine)
            self._threads.discard(thread)

    def _leave(self, change: Modification, mine: Lock) -> None:
        with self._guard:
            following = self._queues.leave(change.place, mine)
        if following is not None:
            following.release()
