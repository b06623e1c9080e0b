"""Per-key ordering for one client: an operation starts only after the previous one on its key has finished."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Generic, Protocol, TypeVar


class _HasKind(Protocol):
    kind: str


Item = TypeVar("Item", bound=_HasKind)


class KeyOrder(Generic[Item]):
    """One client's in-flight and waiting operations in one keyspace.

    ``open`` maps each key with an operation in flight to the kind of that operation. Gets of the same key run
    concurrently, and so do the operations that :meth:`begin` adds.

    Invariant: a key that has a waiting operation also has an operation in flight, or is reserved by a transaction that
    waits for other keys.
    """

    __slots__ = ("_concurrent", "_queues", "open")

    def __init__(self) -> None:
        self.open: dict[bytes, str] = {}
        # The number of additional operations in flight, for keys that have more than one.
        self._concurrent: dict[bytes, int] = {}
        self._queues: dict[bytes, deque[Item]] = {}

    @property
    def has_waiting(self) -> bool:
        """Whether any operation waits for another one."""
        return bool(self._queues)

    def try_start(self, key: bytes, kind: str) -> bool:
        """Return whether an operation can start immediately, and mark it as in flight if it can."""
        kind_in_flight = self.open.get(key)
        if kind_in_flight is None:
            self.open[key] = kind
            return True
        if kind_in_flight == kind == "get" and key not in self._queues:
            self._concurrent[key] = self._concurrent.get(key, 0) + 1
            return True
        return False

    def wait(self, key: bytes, item: Item) -> None:
        """Add ``item`` to the end of the queue for ``key``."""
        self._queues.setdefault(key, deque()).append(item)

    def reserve(self, keys: Sequence[bytes], item: Item) -> tuple[list[bytes], dict[bytes, None]]:
        """Reserve for ``item`` each of ``keys`` that is free, and queue ``item`` on each busy key.

        Return the reserved keys and the busy keys.
        """
        reserved: list[bytes] = []
        awaited: dict[bytes, None] = {}
        for key in keys:
            if self.try_start(key, item.kind):
                reserved.append(key)
            else:
                self.wait(key, item)
                awaited[key] = None
        return reserved, awaited

    def finish(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Record that one operation on each of ``keys`` has finished.

        Return the keys whose next waiting operation must now start.
        """
        in_flight = self.open
        if not self._concurrent and not self._queues:
            if len(keys) == len(in_flight):
                in_flight.clear()
            else:
                for key in keys:
                    del in_flight[key]
            return ()
        concurrent, queues = self._concurrent, self._queues
        unblocked: list[bytes] = []
        for key in keys:
            if concurrent and key in concurrent:
                self._finish_concurrent(key)
            else:
                del in_flight[key]
                if queues and key in queues:
                    unblocked.append(key)
        return unblocked

    def next(self, key: bytes) -> Item | None:
        """Return the first waiting operation on ``key`` without removing it."""
        queue = self._queues.get(key)
        return queue[0] if queue else None

    def begin(self, key: bytes) -> Item:
        """Dequeue the first waiting operation on ``key``, and mark it as in flight alongside any others."""
        queue = self._queues[key]
        item = queue.popleft()
        if not queue:
            del self._queues[key]
        if key in self.open:
            self._concurrent[key] = self._concurrent.get(key, 0) + 1
        else:
            self.open[key] = item.kind
        return item

    def requeue(self, key: bytes, item: Item) -> None:
        """Return ``item``, which was in flight alongside other operations, to the front of the queue."""
        self._finish_concurrent(key)
        self._queues.setdefault(key, deque()).appendleft(item)

    def waiting(self) -> Iterator[tuple[bytes, Item]]:
        """Yield every waiting operation with its key."""
        for key, queue in self._queues.items():
            for item in queue:
                yield key, item

    def withdraw(self, key: bytes, item: Item) -> None:
        """Remove the waiting operation ``item`` from its queue."""
        queue = self._queues[key]
        queue.remove(item)
        if not queue:
            del self._queues[key]

    def _finish_concurrent(self, key: bytes) -> None:
        self._concurrent[key] -= 1
        if not self._concurrent[key]:
            del self._concurrent[key]
