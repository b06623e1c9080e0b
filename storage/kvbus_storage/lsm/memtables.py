"""All memtables: the active one takes writes, frozen ones wait to be flushed, flushed ones are freed bit by bit."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import repeat

from kvbus.core.types import Lsn
from kvbus_storage.memtable import Memtable
from kvbus_storage.tombstone import REMOVED

_LEAST_FREED, _FREED_SHARE, _MOST_FREED_AT_ONCE, _USUAL_ENTRY_BYTES = 512, 32, 64, 256


@dataclass(slots=True, eq=False)
class FrozenMemtable:
    """A memtable that changes no more, and the log segments ``(number, end)`` that hold the same, up to ``lsn``.

    ``applied`` is the index up to which each Raft group's entries are in it or below. ``in_snapshot`` says whether a
    snapshot may read the memtable later.
    """

    memtable: Memtable
    segments: tuple[tuple[int, int], ...]
    lsn: Lsn
    applied: Mapping[int, int]
    in_snapshot: bool = False


class Memtables:
    """All memtables; ``active`` takes the writes."""

    __slots__ = ("_is_flushed_hot", "active", "flushed", "frozen", "to_free")

    def __init__(self) -> None:
        self.active = Memtable()
        # Newest first.
        self.frozen: tuple[FrozenMemtable, ...] = ()
        # The one that was flushed last, but for what went from it to the row cache.
        self.flushed: Memtable | None = None
        # Whether its records are worth more than what it takes to move them there.
        self._is_flushed_hot = False
        # Those that nobody reads any more.
        self.to_free: deque[Memtable] = deque()

    @property
    def memory_bytes(self) -> int:
        """Memory that all of them take, about."""
        return self.active.memory_bytes + self.waiting_bytes + sum(each.memory_bytes for each in self.to_free)

    @property
    def frozen_bytes(self) -> int:
        """Memory of those that wait to be flushed."""
        return sum(each.memtable.memory_bytes for each in self.frozen)

    @property
    def waiting_bytes(self) -> int:
        """Memory of those that wait to be flushed, and of what is left of the one that was flushed last."""
        return self.frozen_bytes + (self.flushed.memory_bytes if self.flushed is not None else 0)

    @property
    def has_removals(self) -> bool:
        """Whether REMOVED may stand at a key."""
        return self.active.removals > 0 or any(each.memtable.removals for each in self.frozen)

    @property
    def data_bytes(self) -> int:
        """Bytes of all keys and records that are not in tables yet."""
        return self.active.data_bytes + sum(each.memtable.data_bytes for each in self.frozen)

    def get(self, key: bytes) -> bytes | None:
        """Return what the newest of them that knows ``key`` holds there: a record, REMOVED, or None."""
        record = self.active.get(key)
        if record is None:
            for each in self.frozen:
                record = each.memtable.get(key)
                if record is not None:
                    break
        return record

    def multi_get(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return what the newest of them that knows each of ``keys`` holds there: a record, REMOVED, or None."""
        if not self.frozen:
            return self.active.multi_get(keys)
        below: Iterable[bytes | None] = repeat(None, len(keys))
        for each in reversed(self.frozen):
            below = each.memtable.look_up(keys, below)
        return list(self.active.look_up(keys, below))

    def freeze(self, segments: tuple[tuple[int, int], ...], lsn: Lsn, applied: Mapping[int, int]) -> None:
        """Give the writes a new memtable."""
        self.frozen = (FrozenMemtable(self.active, segments, lsn, applied), *self.frozen)
        self.active = Memtable()

    def remove_flushed(self, flushed: FrozenMemtable) -> None:
        """Take out one that is in tables."""
        self.frozen = tuple(each for each in self.frozen if each is not flushed)
        self._free_flushed()
        if not flushed.in_snapshot:
            self.flushed, self._is_flushed_hot = flushed.memtable, flushed.memtable.is_hot

    def drain_flushed(self, most: int) -> dict[bytes, bytes]:
        """Take up to ``most`` records out of the memtable that was flushed last.

        Return those that nothing newer has replaced; none where its keys were hardly written again.
        """
        if self.flushed is None:
            return {}
        taken = dict[bytes, bytes]()
        if self._is_flushed_hot:
            taken = self.flushed.take_out(most)
        else:
            self.flushed.free(most)
        if not self.flushed:
            self.flushed = None
        if not taken:
            return taken
        newer = self.multi_get(list(taken))
        return {
            key: record
            for (key, record), other in zip(taken.items(), newer, strict=True)
            if other is None and record is not REMOVED
        }

    def _free_flushed(self) -> None:
        if self.flushed is not None:
            self.to_free.append(self.flushed)
            self.flushed = None

    def free(self) -> None:
        """Free some entries of those that nobody reads, the more the more there are."""
        most = max(_LEAST_FREED, sum(map(len, self.to_free)) // _FREED_SHARE)
        while self.to_free and most > 0:
            most -= self._free_first(most)

    def free_bytes(self, size_bytes: int) -> None:
        """Free ``size_bytes`` of those that nobody reads: as much as came elsewhere, so that they never pile up."""
        while self.to_free and size_bytes > 0:
            memtable = self.to_free[0]
            before = memtable.memory_bytes
            self._free_first(min(1 + size_bytes // _USUAL_ENTRY_BYTES, _MOST_FREED_AT_ONCE))
            size_bytes -= before - memtable.memory_bytes

    def _free_first(self, most: int) -> int:
        memtable = self.to_free[0]
        count = memtable.free(most)
        if not memtable:
            self.to_free.popleft()
        return count

    def drop(self, start: bytes, end: bytes) -> None:
        """Remove the keys from ``start`` up to ``end`` from all of them."""
        self._free_flushed()
        self.active = self.active.without(start, end)
        for each in self.frozen:
            each.memtable = each.memtable.without(start, end)

    def newest_first(self) -> list[Memtable]:
        """Return the active one and the frozen ones."""
        return [self.active, *(each.memtable for each in self.frozen)]

    def snapshot(self) -> list[Memtable]:
        """Return what :meth:`newest_first` does, to be read later: the active one is copied."""
        for each in self.frozen:
            each.in_snapshot = True
        return [self.active.copy(), *(each.memtable for each in self.frozen)]
