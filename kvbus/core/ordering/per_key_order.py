"""The order of one client's operations on one key: the next begins when the one before has ended."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Generic, Protocol, TypeVar


class _HasKind(Protocol):
    kind: str


Item = TypeVar("Item", bound=_HasKind)


class KeyOrder(Generic[Item]):
    """What one client has under way in one keyspace, and what waits for it.

    ``open`` has each key with something under way, and its kind. Gets of a key go side by side, and so do operations
    that :meth:`begin` adds. Invariant: on a key where something waits, something is under way.
    """

    __slots__ = ("_behind", "_beside", "open")

    def __init__(self) -> None:
        self.open: dict[bytes, str] = {}
        # How many more than one are under way, where that is so.
        self._beside: dict[bytes, int] = {}
        self._behind: dict[bytes, deque[Item]] = {}

    @property
    def anything_waits(self) -> bool:
        """Whether any operation waits for another one."""
        return bool(self._behind)

    def admits(self, key: bytes, kind: str) -> bool:
        """Say whether an operation may begin at once; then it is under way."""
        before = self.open.get(key)
        if before is None:
            self.open[key] = kind
            return True
        if before == kind == "get" and key not in self._behind:
            self._beside[key] = self._beside.get(key, 0) + 1
            return True
        return False

    def wait(self, key: bytes, item: Item) -> None:
        """Have ``item``, which may not begin, wait behind all others on ``key``."""
        self._behind.setdefault(key, deque()).append(item)

    def ended(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Note that an operation on each of ``keys`` has ended; return those on which the next one must begin."""
        under_way, beside, behind = self.open, self._beside, self._behind
        if not beside and not behind:
            if len(keys) == len(under_way):
                under_way.clear()
            else:
                for key in keys:
                    del under_way[key]
            return ()
        due: list[bytes] = []
        for key in keys:
            if beside and key in beside:
                self._end_beside(key)
            else:
                del under_way[key]
                if behind and key in behind:
                    due.append(key)
        return due

    def next(self, key: bytes) -> Item | None:
        """Return what waits first on ``key``."""
        queue = self._behind.get(key)
        return queue[0] if queue else None

    def begin(self, key: bytes) -> Item:
        """Take what waits first on ``key``: it is under way now, beside what is."""
        queue = self._behind[key]
        item = queue.popleft()
        if not queue:
            del self._behind[key]
        if key in self.open:
            self._beside[key] = self._beside.get(key, 0) + 1
        else:
            self.open[key] = item.kind
        return item

    def take_back(self, key: bytes, item: Item) -> None:
        """Have ``item``, which was under way beside others, wait again, before all that waits."""
        self._end_beside(key)
        self._behind.setdefault(key, deque()).appendleft(item)

    def waiting(self) -> Iterator[tuple[bytes, Item]]:
        """Yield all that waits, by key."""
        for key, queue in self._behind.items():
            for item in queue:
                yield key, item

    def withdraw(self, key: bytes, item: Item) -> None:
        """Forget ``item``, which waits."""
        queue = self._behind[key]
        queue.remove(item)
        if not queue:
            del self._behind[key]

    def _end_beside(self, key: bytes) -> None:
        self._beside[key] -= 1
        if not self._beside[key]:
            del self._beside[key]
