"""The in-memory part of the time index, for the records that the engine does not index on disk.

The keys of a partition are divided into *spans*, which correspond to the blocks of a table. Each span has a time before
which none of its records dies. A write lowers that time, and a search of the span recomputes it.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from math import inf

from kvbus.core.keyspace import AFTER_KEYS
from kvbus.ports.engine import Pairs, RecordTimes, Search, SearchStep
from kvbus.store.engine_ranges import take_slice

_CHUNK_RECORDS, _CHUNK_BYTES = 32, 256 << 10
_SPAN_DIVISOR = 256
"""Neighbouring spans are merged if they have at most 1/256 of the partition's records, which bounds the memory."""


def read_chunk(remaining: Iterator[tuple[bytes, bytes]]) -> Pairs:
    """Consume and return the pairs for one step of a search."""
    return take_slice(remaining, _CHUNK_RECORDS, _CHUNK_BYTES)[0]


class ExpirySpans:
    """The spans of one partition, in key order."""

    __slots__ = ("_due_ms", "_sizes", "_starts")

    def __init__(self, head: bytes) -> None:
        # The first engine key of each span. A span ends at the start of the next one.
        self._starts = [head]
        # The time before which no record of each span dies.
        self._due_ms = [0.0]
        # The number of records in each span when it was last read.
        self._sizes = [0]

    def __copy__(self) -> ExpirySpans:
        other = ExpirySpans(self._starts[0])
        other._starts, other._due_ms, other._sizes = self._starts[:], self._due_ms[:], self._sizes[:]
        return other

    @property
    def earliest_ms(self) -> float:
        """The time before which no record of any span dies."""
        return min(self._due_ms)

    def add(self, key: bytes, death_ms: float) -> bool:
        """Index a new record, and return whether it is the first of its span to die."""
        position = bisect_right(self._starts, key) - 1
        if is_earliest := death_ms < self._due_ms[position]:
            self._due_ms[position] = death_ms
        return is_earliest

    def search(
        self,
        iterate: Callable[[bytes, bytes], Iterator[tuple[bytes, bytes]]],
        start: bytes,
        until_ms: float,
        times: RecordTimes,
    ) -> Search:
        """Find the records from ``start`` that die no later than ``until_ms``. ``iterate`` reads a range of records."""
        starts, due_ms = self._starts, self._due_ms
        position = bisect_right(starts, start) - 1
        if starts[position] < start and due_ms[position] <= until_ms:
            self._split(position, start)
            position += 1
        max_size = max(_CHUNK_RECORDS, sum(self._sizes) // _SPAN_DIVISOR)
        while position < len(starts):
            if due_ms[position] > until_ms:
                position += 1
                continue
            end = starts[position + 1] if position + 1 < len(starts) else starts[0] + AFTER_KEYS
            remaining = iterate(starts[position], end)
            pairs = read_chunk(remaining)
            if (following := next(remaining, None)) is not None:
                end = following[0]
                self._split(position, end)
            records = [record for _, record in pairs]
            deaths = times.deaths(records)
            due_ms[position], self._sizes[position] = min(deaths, default=inf), len(pairs)
            if position and self._sizes[position - 1] + len(pairs) <= max_size:
                self._merge_with_previous(position)
            else:
                position += 1
            dead = [pair for pair, death_ms in zip(pairs, deaths, strict=True) if death_ms <= until_ms]
            yield SearchStep(dead, end, records)

    def _split(self, position: int, key: bytes) -> None:
        self._starts.insert(position + 1, key)
        self._due_ms.insert(position + 1, self._due_ms[position])
        self._sizes.insert(position + 1, 0)

    def _merge_with_previous(self, position: int) -> None:
        del self._starts[position]
        self._due_ms[position - 1] = min(self._due_ms[position - 1], self._due_ms.pop(position))
        self._sizes[position - 1] += self._sizes.pop(position)
