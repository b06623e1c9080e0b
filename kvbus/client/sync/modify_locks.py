"""Per-key locks that serialize the ``modify`` calls of threads that share a client."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager
from threading import Lock, get_ident

from kvbus.client.api.procedures import Turn


class _KeyQueues:
    """FIFO queues of active calls, by keyspace and key. Each call waits on its own lock, and only the first may run."""

    def __init__(self) -> None:
        self._queues: dict[tuple[str, bytes], deque[Lock]] = {}

    def join(self, key_id: tuple[str, bytes], call: Lock) -> bool:
        """Append a call and return whether it may run immediately."""
        queue = self._queues.get(key_id)
        if queue is None:
            self._queues[key_id] = deque([call])
            return True
        queue.append(call)
        return False

    def leave(self, key_id: tuple[str, bytes], call: Lock) -> Lock | None:
        """Remove a call from any position in its queue, if present. Return the call that this unblocks, if any."""
        queue = self._queues.get(key_id)
        if queue is None or call not in queue:
            return None
        had_turn = queue[0] is call
        queue.remove(call)
        if not queue:
            del self._queues[key_id]
            return None
        return queue[0] if had_turn else None


class ModifyLocks:
    """The per-key locks of one process. ``modify`` calls on the same key run in arrival order.

    A merge function or a signal handler may call ``modify`` while its thread is already in ``modify``. Such a nested
    call does not wait for the lock. Waiting could deadlock, because the lock's holder may be waiting for this thread.
    """

    def __init__(self) -> None:
        self._process = os.getpid()
        self._guard = Lock()
        self._queues = _KeyQueues()
        self._threads: set[int] = set()

    @contextmanager
    def hold(self, turn: Turn, clock: Callable[[], float]) -> Generator[float | None]:
        """Hold the key's lock for the duration of the block. Yield the seconds waited, or None after a timeout."""
        thread = get_ident()
        if thread in self._threads:
            yield 0.0
            return
        waiter = Lock()
        waiter.acquire()
        try:
            # Register the thread first. A signal handler's call then counts as nested and does not wait for ``_guard``.
            self._threads.add(thread)
            with self._guard:
                has_turn = self._queues.join(turn.key_id, waiter)
            if has_turn:
                yield 0.0
            else:
                started_at = clock()
                yield clock() - started_at if waiter.acquire(timeout=turn.max_wait_seconds) else None
        finally:
            # Skip this in a forked child, where ``_guard`` may be locked by a thread that exists only in the parent.
            if os.getpid() == self._process:
                self._leave(turn, waiter)
            self._threads.discard(thread)

    def _leave(self, turn: Turn, waiter: Lock) -> None:
        with self._guard:
            following = self._queues.leave(turn.key_id, waiter)
        if following is not None:
            following.release()
