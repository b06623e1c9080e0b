"""A replica's memory of the ranges in which an index has only deleted entries, and the reads that skip them.

Each record that leaves a value, such as a closed ticket or a finished job, leaves a tombstone among that value's
entries. Until a compaction removes the tombstones, each query of the value would have to pass all of them again.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from itertools import compress
from typing import NamedTuple

from kvbus.ports.engine import Engine
from kvbus.store.engine_ranges import Chunk, iterate_with_tombstones

_MAX_RANGES = 256
_MIN_TOMBSTONES = 64
"""Skipping a range between two entries costs another seek, which takes as long as passing about this many keys."""


class _Range(NamedTuple):
    """A range without entries, from ``low``, inclusive, to ``high``, exclusive.

    Attributes:
        tombstones: The lowest and the highest deleted key that the range is known to have, which may be the same. When
            a new entry divides the range, they show which parts are worth remembering.
    """

    low: bytes
    high: bytes
    tombstones: tuple[bytes, bytes]


class EmptyRanges:
    """The known empty ranges of one index. They neither overlap nor touch."""

    def __init__(self) -> None:
        # The ranges by their ``low``, from the least to the most recently used, and those keys in ascending order.
        self._ranges: dict[bytes, _Range] = {}
        self._lows: list[bytes] = []

    def read(self, engine: Engine, low: bytes, high: bytes, *, reverse: bool) -> Iterator[Chunk]:
        """Yield the entries from ``low`` to ``high`` in non-empty chunks, and remember the empty ranges on the way."""
        while low < high:
            start, end = self._last_unknown(low, high) if reverse else self._first_unknown(low, high)
            if start >= end:
                return
            yield from self._read_unknown(engine, start, end, reverse=reverse)
            low, high = (low, start) if reverse else (end, high)

    def shorten(self, inserted: Iterable[bytes]) -> None:
        """Take the ``inserted`` keys out of the ranges."""
        for key in inserted:
            if (at := bisect_right(self._lows, key)) and key < self._ranges[self._lows[at - 1]].high:
                old = self._remove(self._lows[at - 1])
                for low, high in ((old.low, key), (key + b"\0", old.high)):
                    if within := [each for each in old.tombstones if low <= each < high]:
                        self._insert(_Range(low, high, (within[0], within[-1])))

    def _first_unknown(self, low: bytes, high: bytes) -> tuple[bytes, bytes]:
        if (at := bisect_right(self._lows, low)) and low < self._ranges[self._lows[at - 1]].high:
            low = self._use(self._lows[at - 1]).high
        return low, min([high, *self._lows[at : at + 1]])

    def _last_unknown(self, low: bytes, high: bytes) -> tuple[bytes, bytes]:
        if (at := bisect_left(self._lows, high)) and high <= self._ranges[self._lows[at - 1]].high:
            high, at = self._use(self._lows[at - 1]).low, at - 1
        return (max(low, self._ranges[self._lows[at - 1]].high) if at else low), high

    def _read_unknown(self, engine: Engine, start: bytes, end: bytes, *, reverse: bool) -> Iterator[Chunk]:
        def remember_gap(following: bytes | None) -> None:
            below, above = (following, previous) if reverse else (previous, following)
            low, high = start if below is None else below + b"\0", end if above is None else above
            if low < high:
                self._add(_Range(low, high, (min(first_dead, last_dead), max(first_dead, last_dead))))

        # The current gap follows the entry ``previous``. A gap at either end is skipped without another seek.
        previous: bytes | None = None
        dead_count, first_dead, last_dead = 0, b"", b""
        # A power cut can also leave an empty record in the place of a deleted entry.
        for keys, entries in iterate_with_tombstones(engine, start, end, reverse=reverse):
            if not dead_count and all(entries):
                previous = keys[-1]
                yield keys, entries
                continue
            after = 0
            for at in [*compress(range(len(keys)), entries), len(keys)]:
                if after < at:
                    first_dead, last_dead = first_dead if dead_count else keys[after], keys[at - 1]
                    dead_count += at - after
                if at < len(keys):
                    if dead_count >= (1 if previous is None else _MIN_TOMBSTONES):
                        remember_gap(keys[at])
                    previous, dead_count, after = keys[at], 0, at + 1
            if live := [*compress(keys, entries)]:
                yield live, [*filter(None, entries)]
        if dead_count:
            remember_gap(None)

    def _add(self, new: _Range) -> None:
        if new.high in self._ranges:
            following = self._remove(new.high)
            new = _Range(new.low, following.high, (new.tombstones[0], following.tombstones[1]))
        if (at := bisect_left(self._lows, new.low)) and self._ranges[self._lows[at - 1]].high == new.low:
            previous = self._remove(self._lows[at - 1])
            new = _Range(previous.low, new.high, (previous.tombstones[0], new.tombstones[1]))
        self._insert(new)

    def _insert(self, new: _Range) -> None:
        self._ranges[new.low] = new
        insort(self._lows, new.low)
        if len(self._ranges) > _MAX_RANGES:
            self._remove(next(iter(self._ranges)))

    def _use(self, low: bytes) -> _Range:
        used = self._ranges[low] = self._ranges.pop(low)
        return used

    def _remove(self, low: bytes) -> _Range:
        del self._lows[bisect_left(self._lows, low)]
        return self._ranges.pop(low)
