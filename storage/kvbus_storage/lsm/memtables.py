"""The memtables of an engine.

The active memtable receives writes. Frozen (immutable) memtables wait to be flushed. Flushed memtables are freed
incrementally.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, repeat

from kvbus.core.types import Lsn
from kvbus_storage.memtable import Memtable
from kvbus_storage.tombstone import TOMBSTONE

_MIN_FREED, _FREED_DIVISOR, _MAX_FREED_PER_STEP, _TYPICAL_ENTRY_BYTES = 512, 32, 64, 256


@dataclass(slots=True, eq=False)
class FrozenMemtable:
    """An immutable memtable that contains the batches up to ``lsn``.

    ``segments`` lists the log segments that hold the same batches, as ``(number, end offset)``. ``applied`` maps each
    Raft group to the last index whose writes are in this memtable or in older data. ``in_snapshot`` is true if a
    snapshot may still read the memtable.
    """

    memtable: Memtable
    segments: tuple[tuple[int, int], ...]
    lsn: Lsn
    applied: Mapping[int, int]
    in_snapshot: bool = False


class Memtables:
    """The active, frozen and flushed memtables."""

    __slots__ = ("_is_flushed_hot", "active", "flushed", "frozen", "to_free")

    def __init__(self) -> None:
        self.active = Memtable()
        # Newest first.
        self.frozen: tuple[FrozenMemtable, ...] = ()
        # The most recently flushed memtable, minus the records that have moved to the row cache.
        self.flushed: Memtable | None = None
        # Whether the flushed memtable's records are worth the cost of moving them to the row cache.
        self._is_flushed_hot = False
        # Memtables that have no readers and are waiting to be freed.
        self.to_free: deque[Memtable] = deque()

    @property
    def memory_bytes(self) -> int:
        return self.active.memory_bytes + self.immutable_bytes + sum(each.memory_bytes for each in self.to_free)

    @property
    def frozen_bytes(self) -> int:
        return sum(each.memtable.memory_bytes for each in self.frozen)

    @property
    def immutable_bytes(self) -> int:
        """The memory usage of the frozen memtables and the remainder of the most recently flushed one."""
        return self.frozen_bytes + (self.flushed.memory_bytes if self.flushed is not None else 0)

    @property
    def data_bytes(self) -> int:
        """The total size of the unflushed keys and records."""
        return self.active.data_bytes + sum(each.memtable.data_bytes for each in self.frozen)

    def get(self, key: bytes) -> bytes | None:
        """Return the newest entry for ``key``, which is a record or TOMBSTONE, or None if no memtable has the key."""
        record = self.active.get(key)
        if record is None:
            for each in self.frozen:
                record = each.memtable.get(key)
                if record is not None:
                    break
        return record

    def multi_get(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the result of :meth:`get` for each of ``keys``."""
        if not self.frozen:
            return [*map(self.active.get, keys)]
        older: Iterable[bytes | None] = repeat(None, len(keys))
        for each in reversed(self.frozen):
            older = each.memtable.look_up(keys, older)
        return list(self.active.look_up(keys, older))

    def freeze(self, segments: tuple[tuple[int, int], ...], lsn: Lsn, applied: Mapping[int, int]) -> None:
        """Freeze the active memtable and start a new one."""
        assert not self.frozen or self.frozen[0].lsn <= lsn, "memtables are frozen in LSN order"
        self.frozen = (FrozenMemtable(self.active, segments, lsn, applied), *self.frozen)
        self.active = Memtable()

    def oldest_frozen(self, max_bytes: int) -> Sequence[FrozenMemtable]:
        """Return the oldest frozen memtables that fit into ``max_bytes``, oldest first, but at least one."""
        oldest_first = self.frozen[::-1]
        totals = list(accumulate(each.memtable.memory_bytes for each in oldest_first))
        return oldest_first[: max(bisect_left(totals, max_bytes), 1)]

    def remove_flushed(self, flushed: FrozenMemtable) -> None:
        """Retire a frozen memtable that has been written to tables."""
        assert flushed is self.frozen[-1], "memtables are flushed oldest first"
        self.frozen = self.frozen[:-1]
        self._free_flushed()
        if not flushed.in_snapshot:
            self.flushed, self._is_flushed_hot = flushed.memtable, flushed.memtable.is_hot

    def drain_flushed(self, limit: int) -> dict[bytes, bytes]:
        """Remove up to ``limit`` entries from the most recently flushed memtable, and return the entries worth caching.

        The result omits records that a newer write has superseded. Nothing is worth caching if the memtable's keys were
        rarely overwritten.
        """
        if self.flushed is None:
            return {}
        entries = dict[bytes, bytes]()
        if self._is_flushed_hot:
            entries = self.flushed.pop_entries(limit)
        else:
            self.flushed.free(limit)
        if not self.flushed:
            self.flushed = None
        if not entries:
            return entries
        newer = self.multi_get(list(entries))
        return {
            key: record
            for (key, record), other in zip(entries.items(), newer, strict=True)
            if other is None and record is not TOMBSTONE
        }

    def _free_flushed(self) -> None:
        if self.flushed is not None:
            self.to_free.append(self.flushed)
            self.flushed = None

    def free(self) -> None:
        """Free some entries of the unused memtables. The amount grows with the backlog."""
        limit = max(_MIN_FREED, sum(map(len, self.to_free)) // _FREED_DIVISOR)
        while self.to_free and limit > 0:
            limit -= self._free_first(limit)

    def free_bytes(self, size_bytes: int) -> None:
        """Free ``size_bytes`` from the unused memtables, so that freeing keeps pace with new allocations."""
        while self.to_free and size_bytes > 0:
            memtable = self.to_free[0]
            before = memtable.memory_bytes
            self._free_first(min(1 + size_bytes // _TYPICAL_ENTRY_BYTES, _MAX_FREED_PER_STEP))
            size_bytes -= before - memtable.memory_bytes

    def _free_first(self, limit: int) -> int:
        memtable = self.to_free[0]
        count = memtable.free(limit)
        if not memtable:
            self.to_free.popleft()
        return count

    def drop(self, start: bytes, end: bytes) -> None:
        """Delete the keys with ``start <= key < end`` from all memtables."""
        self._free_flushed()
        self.active = self.active.without(start, end)
        for each in self.frozen:
            each.memtable = each.memtable.without(start, end)

    def newest_first(self) -> list[Memtable]:
        """Return the active memtable followed by the frozen ones."""
        return [self.active, *(each.memtable for each in self.frozen)]

    def snapshot(self) -> list[Memtable]:
        """Return a copy of the active memtable followed by the frozen ones, for use in a snapshot."""
        for each in self.frozen:
            each.in_snapshot = True
        return [self.active.copy(), *(each.memtable for each in self.frozen)]
