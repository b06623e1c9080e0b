"""The row cache, which holds recently written or read records that are no longer in a memtable.

Eviction is first in, first out. A separate queue keeps the order of the keys, because finding the first entry of a dict
is slow after many of its first entries have been deleted.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random

from kvbus_storage.memtable import Memtable

_HEADROOM_DIVISOR = 64
_MAX_EVICTIONS, _EVICTIONS_PER_INSERT = 1024, 4
"""The limits on the evictions of one call, in total and per added record. The higher limit applies."""
_FULL_DIVISOR, _ADMISSION_PROBABILITY = 32, 0.25
"""When less than 1/32 of the capacity is free, a record found by a read is admitted with probability 0.25."""


class RowCache:
    """A cache of records whose keys are in no memtable. The caller must invalidate a key when the key is written.

    ``get`` returns the cached record or None. Records beyond ``capacity_bytes`` are evicted incrementally. If new
    records are much larger than the evicted ones, the cache can exceed ``max_bytes``. The cache's entire contents then
    move to ``to_free``, to be freed incrementally.

    A full cache admits a random quarter of the records that reads find. A frequently read record is therefore admitted
    soon, whatever the access pattern. A record that is read only once rarely displaces a frequently read record.
    """

    __slots__ = ("_max_bytes", "_order", "_random", "_table", "_to_free", "capacity_bytes", "get")

    get: Callable[[bytes], bytes | None]

    def __init__(self, to_free: deque[Memtable], max_bytes: int) -> None:
        self._to_free = to_free
        self._max_bytes = max_bytes
        self.capacity_bytes = max_bytes
        # Keys in insertion order. Some may already have been removed from the cache.
        self._order: deque[bytes] = deque()
        self._table = Memtable()
        self.get = self._table.get
        self._random = Random(0).random

    @property
    def memory_bytes(self) -> int:
        """The approximate memory usage of the cached records."""
        return self._table.memory_bytes

    def insert(self, records: Mapping[bytes, bytes]) -> int:
        """Cache records whose keys are in no memtable, and return the memory added.

        If ``records`` exceeds the capacity, the excess is not cached.
        """
        table, order, capacity_bytes = self._table, self._order, self.capacity_bytes
        before = table.memory_bytes
        if table.add_all(records, capacity_bytes):
            order.extend(records)
        else:
            for key, record in records.items():
                if table.add(key, record):
                    order.append(key)
                    if table.memory_bytes - before > capacity_bytes:
                        break
        added_bytes = table.memory_bytes - before
        self.evict(len(records))
        return added_bytes

    def admit(self, records: Mapping[bytes, bytes]) -> int:
        """Cache records that reads found, or a random sample if the cache is full. Return the memory added."""
        if self.capacity_bytes - self._table.memory_bytes < self.capacity_bytes // _FULL_DIVISOR:
            records = {key: record for key, record in records.items() if self._random() < _ADMISSION_PROBABILITY}
        return self.insert(records) if records else 0

    def admit_one(self, key: bytes, record: bytes) -> int:
        """Apply :meth:`admit` to a single record."""
        table, capacity_bytes = self._table, self.capacity_bytes
        free_bytes = capacity_bytes - table.memory_bytes
        if free_bytes * _FULL_DIVISOR < capacity_bytes and self._random() >= _ADMISSION_PROBABILITY:
            return 0
        added_bytes = table.add(key, record)
        self._order.append(key)
        if added_bytes > free_bytes:
            self.evict(1)
        return added_bytes

    def invalidate(self, keys: Sequence[bytes]) -> None:
        """Invalidate ``keys``, because a memtable has newer entries for them."""
        if self._table.contains_none_of(keys):
            return
        self._table.delete(keys)
        if len(self._order) > 2 * len(self._table) + _MAX_EVICTIONS:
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
        target_bytes = self.capacity_bytes - self.capacity_bytes // _HEADROOM_DIVISOR
        self._table.evict(self._order, max(_MAX_EVICTIONS, _EVICTIONS_PER_INSERT * added), target_bytes)
        if self._table.memory_bytes > self._max_bytes:
            self.clear()
