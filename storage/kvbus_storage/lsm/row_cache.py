"""The row cache, which holds recently written or read records that are no longer in a memtable.

Eviction is first in, first out. A separate queue keeps the order of the keys, because finding the first entry of a dict
is slow after many of its first entries have been deleted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random

from kvbus_storage.memtable import Memtable

_SPARE_SHARE = 64
_AT_ONCE, _FOR_EACH = 1024, 4
"""One call evicts at most ``_AT_ONCE`` records, or ``_FOR_EACH`` records per added record if that is more."""
_FULL_SHARE, _CHANCE = 32, 0.25
"""When less than 1/32 of the capacity is free, a record found by a read is admitted with probability 0.25."""


class RowCache:
    """A cache of records whose keys are in no memtable. The caller must invalidate a key when the key is written.

    ``get`` returns the cached record or None. Records beyond ``capacity_bytes`` are evicted incrementally. If new
    records are much larger than the evicted ones, the cache can exceed ``most_bytes``. The cache's entire contents then
    move to ``to_free``, to be freed incrementally.

    A full cache admits a random quarter of the records that reads find. A frequently read record is therefore admitted
    soon, whatever the access pattern. A record that is read only once rarely displaces a frequently read record.
    """

    __slots__ = ("_draw", "_most_bytes", "_order", "_table", "_to_free", "capacity_bytes", "get")

    get: Callable[[bytes], bytes | None]

    def __init__(self, to_free: deque[Memtable], most_bytes: int) -> None:
        self._to_free = to_free
        self._most_bytes = most_bytes
        self.capacity_bytes = most_bytes
        # Keys in insertion order. Some may already have been removed from the cache.
        self._order: deque[bytes] = deque()
        self._table = Memtable()
        self.get = self._table.get
        self._draw = Random(0).random

    @property
    def memory_bytes(self) -> int:
        """The approximate memory usage of the cached records."""
        return self._table.memory_bytes

    def insert(self, found: Mapping[bytes, bytes]) -> int:
        """Cache records whose keys are in no memtable, and return the memory added.

        If ``found`` exceeds the capacity, the excess is not cached.
        """
        table, order, capacity_bytes = self._table, self._order, self.capacity_bytes
        before = table.memory_bytes
        if table.add_all(found, capacity_bytes):
            order.extend(found)
        else:
            for key, record in found.items():
                if table.add(key, record):
                    order.append(key)
                    if table.memory_bytes - before > capacity_bytes:
                        break
        grown = table.memory_bytes - before
        self.evict(len(found))
        return grown

    def admit(self, found: Mapping[bytes, bytes]) -> int:
        """Cache records that reads found, or a random sample if the cache is full. Return the memory added."""
        if self.capacity_bytes - self._table.memory_bytes < self.capacity_bytes // _FULL_SHARE:
            found = {key: record for key, record in found.items() if self._draw() < _CHANCE}
        return self.insert(found) if found else 0

    def admit_one(self, key: bytes, record: bytes) -> int:
        """Apply :meth:`admit` to a single record."""
        table, capacity_bytes = self._table, self.capacity_bytes
        free_bytes = capacity_bytes - table.memory_bytes
        if free_bytes * _FULL_SHARE < capacity_bytes and self._draw() >= _CHANCE:
            return 0
        grown = table.add(key, record)
        self._order.append(key)
        if grown > free_bytes:
            self.evict(1)
        return grown

    def invalidate(self, keys: Sequence[bytes]) -> None:
        """Invalidate ``keys``, because a memtable has newer entries for them."""
        if self._table.contains_none_of(keys):
            return
        self._table.delete(keys)
        if len(self._order) > 2 * len(self._table) + _AT_ONCE:
            self._order = deque(self._table.keys())

    def clear(self) -> None:
        if self._table:
            self._to_free.append(self._table)
        self._order = deque()
        self._table = Memtable()
        self.get = self._table.get

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield every key and its record."""
        return self._table.items()

    def evict(self, added: int = 0) -> None:
        """Evict some records if the cache is over capacity. The limit per call grows with ``added``."""
        if self._table.memory_bytes <= self.capacity_bytes:
            return
        # Evict slightly more than the excess, so that not every insertion triggers an eviction.
        down_to_bytes = self.capacity_bytes - self.capacity_bytes // _SPARE_SHARE
        self._table.evict(self._order, max(_AT_ONCE, _FOR_EACH * added), down_to_bytes)
        if self._table.memory_bytes > self._most_bytes:
            self.clear()
