"""Per-key ordering for one client: an operation starts only after the previous one on its key has finished."""

from collections import deque
from collections.abc import Container, Iterator, Sequence
from typing import Protocol

CHECK = "check"
"""The kind of a transaction on a key that it only names in a condition, such as the key of a fence."""
RENEWAL = "renewal"
"""The kind of a touch that names a revision, such as the renewal of a lock."""
_KEEP_REVISION = (CHECK, RENEWAL, "get")


class _HasKind(Protocol):
    kind: str


class KeyOrder[Item: _HasKind]:
    """One client's in-flight and waiting operations in one keyspace.

    ``open`` maps each key with an operation in flight to the kind of that operation. Gets of the same key run
    concurrently, and so do the operations that :meth:`begin` adds. Checks run beside any operation that cannot change
    the key's revision. A key has the kind ``CHECK`` only while it has no other operation in flight.

    Invariant: a key that has a waiting operation also has an operation in flight, or is reserved by a transaction that
    waits for other keys.
    """

    __slots__ = ("_checks", "_concurrent", "_queued_kinds", "_queues", "open")

    def __init__(self) -> None:
        self.open: dict[bytes, str] = {}
        # The number of additional operations in flight, for keys that have more than one.
        self._concurrent: dict[bytes, int] = {}
        # The number of checks among the operations in flight.
        self._checks: dict[bytes, int] = {}
        self._queues: dict[bytes, deque[Item]] = {}
        # The kind of each waiting item on its key, if that is not the item's own kind.
        self._queued_kinds: dict[tuple[bytes, Item], str] = {}

    @property
    def has_waiting(self) -> bool:
        """Whether any operation waits for another one."""
        return bool(self._queues)

    def try_start(self, key: bytes, kind: str) -> bool:
        """Return whether an operation can start immediately, and mark it as in flight if it can."""
        if key not in self.open and kind != CHECK:
            self.open[key] = kind
            return True
        if key in self._queues or not self._admits(key, kind):
            return False
        self.start_beside(key, kind)
        return True

    def wait(self, key: bytes, item: Item, kind: str | None = None) -> None:
        """Add ``item`` to the end of the queue for ``key``. ``kind`` replaces the item's own kind on that key."""
        self._queues.setdefault(key, deque()).append(item)
        if kind is not None and kind != item.kind:
            self._queued_kinds[key, item] = kind

    def reserve(
        self, keys: Sequence[bytes], item: Item, checked: Container[bytes] = ()
    ) -> tuple[list[bytes], dict[bytes, None]]:
        """Reserve for the transaction ``item`` each of ``keys`` that is free, and queue ``item`` on each busy key.

        The transaction only checks the keys in ``checked``. Return the reserved keys and the busy keys.
        """
        reserved: list[bytes] = []
        awaited: dict[bytes, None] = {}
        for key in keys:
            if self.try_start(key, kind := CHECK if key in checked else item.kind):
                reserved.append(key)
            else:
                self.wait(key, item, kind)
                awaited[key] = None
        return reserved, awaited

    def finish_transaction(self, reserved: Sequence[bytes], checked: Container[bytes]) -> Sequence[bytes]:
        """Like :meth:`finish`, for a transaction that has only checked the keys in ``checked``."""
        for key in reserved:
            if key in checked:
                _decrement(self._checks, key)
        return self.finish(reserved)

    def finish(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Record that one operation on each of ``keys`` has finished.

        Return the keys whose next waiting operation may now be able to start.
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
                _decrement(concurrent, key)
                if self._checks.get(key, 0) <= concurrent.get(key, 0):
                    continue
                in_flight[key] = CHECK
            else:
                del in_flight[key]
            if queues and key in queues:
                unblocked.append(key)
        return unblocked

    def next(self, key: bytes) -> Item | None:
        """Return the first waiting operation on ``key`` without removing it."""
        queue = self._queues.get(key)
        return queue[0] if queue else None

    def queue(self, key: bytes) -> Sequence[Item]:
        """Return the waiting operations on ``key``, in order."""
        return self._queues.get(key, ())

    def admits_next(self, key: bytes) -> bool:
        """Return whether the first waiting operation on ``key`` may run beside those in flight."""
        item = self._queues[key][0]
        return self._admits(key, self._queued_kinds.get((key, item), item.kind))

    def begin(self, key: bytes) -> Item:
        """Dequeue the first waiting operation on ``key``, and mark it as in flight alongside any others."""
        queue = self._queues[key]
        item = queue.popleft()
        if not queue:
            del self._queues[key]
        self.start_beside(key, self._queued_kinds.pop((key, item), item.kind) if self._queued_kinds else item.kind)
        return item

    def start_beside(self, key: bytes, kind: str) -> None:
        """Mark an operation as in flight alongside any others on ``key``, ahead of those that wait."""
        in_flight = self.open.get(key)
        if in_flight is not None:
            self._concurrent[key] = self._concurrent.get(key, 0) + 1
        if in_flight is None or in_flight == CHECK:
            self.open[key] = kind
        if kind == CHECK:
            self._checks[key] = self._checks.get(key, 0) + 1

    def requeue(self, key: bytes, item: Item) -> None:
        """Return ``item``, which was in flight alongside other operations, to the front of the queue."""
        _decrement(self._concurrent, key)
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
        self._queued_kinds.pop((key, item), None)
        if not queue:
            del self._queues[key]

    def _admits(self, key: bytes, kind: str) -> bool:
        in_flight = self.open.get(key)
        if in_flight is None or in_flight == kind == "get":
            return True
        return CHECK in (in_flight, kind) and in_flight in _KEEP_REVISION and kind in _KEEP_REVISION


def _decrement(counts: dict[bytes, int], key: bytes) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
