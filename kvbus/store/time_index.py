"""The time index, which finds dead records and recently written records without reading the others.

A record is *dead* once it is deleted or expired. All times are Unix times in milliseconds. An engine that implements
:class:`~kvbus.ports.engine.IndexingEngine` indexes its tables on disk. The remaining records are indexed in memory
(:mod:`kvbus.store.expiry_spans`). These are the memtables of such an engine, and all records of any other engine.

The index covers only user keys, which sort before ``AFTER_KEYS`` in their partition.
"""

from collections.abc import Iterator, Sequence
from copy import copy
from heapq import heappop, heapreplace
from math import inf
from typing import cast

from kvbus.core.keyspace import AFTER_KEYS, ENGINE_HEAD_BYTES, space_of_key
from kvbus.ports.engine import Engine, IndexingEngine, Pairs, RecordTimes, Search, SearchStep
from kvbus.store.engine_ranges import iterate
from kvbus.store.expiry_spans import ExpirySpans, read_chunk

_READ_RECORDS, _READ_BYTES = 384, 1 << 20
"""The limits on one read, which amount to about 1 ms of work."""
_MIN_STEP_RECORDS = 16
"""The fixed cost of a step, as a number of records."""


def _unknown_deaths(records: Sequence[bytes]) -> list[float]:
    return [0.0] * len(records)


def _unknown_writes(records: Sequence[bytes]) -> list[float]:
    return [inf] * len(records)


_UNKNOWN_TIMES = RecordTimes(_unknown_deaths, _unknown_writes)
"""The times that an engine also stores for a keyspace that it has never been asked to index."""


class _Unindexed:
    """Adapts an engine that has no index to :class:`~kvbus.ports.engine.IndexingEngine`."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def index_times(self, space: int, times: RecordTimes) -> None:
        pass

    def iterate_unindexed(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return iterate(self._engine, start, end)

    def earliest_death_ms(self, head: bytes) -> float:
        return inf

    def search_dead(self, start: bytes, until_ms: float, times: RecordTimes) -> list[Search]:
        return []

    def search_written(self, start: bytes, end: bytes, since_ms: float, times: RecordTimes) -> list[Search]:
        return []

    def reset_searches(self) -> None:
        pass


class TimeIndex:
    """One mode's index. The mode must report its keyspaces, its writes and every rollback.

    A *pass* is a sequence of reads, each of which starts at the key that the previous read returned. The caller may
    write between two reads, and may abandon a pass.
    """

    def __init__(self, engine: Engine, times: RecordTimes) -> None:
        self._engine, self._times = engine, times
        self._tables = cast("IndexingEngine", engine) if hasattr(engine, "index_times") else _Unindexed(engine)
        # The spans of each partition that has been read, by its head.
        self._spans: dict[bytes, ExpirySpans] = {}
        # The cached results of ``earliest_death_ms``. Flushes and compactions do not invalidate them, because they
        # change no record.
        self._earliest_ms: dict[bytes, float] = {}

    def open(self, space: int) -> None:
        """Index the keyspace with the number ``space`` in all tables that are written from now on."""
        self._tables.index_times(space, self._times)

    def drop(self, space: int) -> None:
        """Stop indexing a dropped keyspace, and release its memory."""
        # After a switch of modes, another mode may keep records of its own format under this number.
        self._tables.index_times(space, _UNKNOWN_TIMES)
        self._spans = {head: spans for head, spans in self._spans.items() if space_of_key(head) != space}
        self._earliest_ms.clear()

    def record_writes(self, keys: Sequence[bytes], records: Sequence[bytes]) -> None:
        """Index records that the mode has stored in the engine."""
        if not self._spans:
            return
        deaths = self._times.deaths(records)
        if deaths.count(inf) == len(deaths):
            return
        for key, death_ms in zip(keys, deaths, strict=True):
            head = key[:ENGINE_HEAD_BYTES]
            if (spans := self._spans.get(head)) is not None and spans.add(key, death_ms):
                self._earliest_ms.pop(head, None)

    def record_load(self) -> None:
        """Note that a sorted load has added tables, which index their own records."""
        self._earliest_ms.clear()

    def reset(self) -> None:
        """Discard the results of all reads, because a failed log append has restored records that were gone."""
        self._spans.clear()
        self._earliest_ms.clear()
        self._tables.reset_searches()

    def earliest_death_ms(self, head: bytes) -> float:
        """Return a time before which no record of a partition dies. It is 0 until the partition's first pass.

        The time may belong to a record that was purged or overwritten since the last pass of :meth:`read_dead`.
        """
        if (earliest_ms := self._earliest_ms.get(head)) is None:
            if (spans := self._spans.get(head)) is None:
                return 0.0
            earliest_ms = self._earliest_ms[head] = min(spans.earliest_ms, self._tables.earliest_death_ms(head))
        return earliest_ms

    def read_dead(self, start: bytes, until_ms: float) -> tuple[Pairs, bytes | None]:
        """Read the next records of a partition that die no later than ``until_ms``, from the engine key ``start``.

        Returns:
            The current ``(key, record)`` pairs in key order, which may be none, and the start of the next read. That
            start is None at the end of the partition.

        Raises:
            CorruptionError: The partition is corrupt.
        """
        head = start[:ENGINE_HEAD_BYTES]
        if (spans := self._spans.get(head)) is None:
            spans = self._spans[head] = ExpirySpans(head)
        self._earliest_ms.pop(head, None)
        in_memory = spans.search(self._tables.iterate_unindexed, start, until_ms, self._times)
        return _advance([in_memory, *self._tables.search_dead(start, until_ms, self._times)], start, head + AFTER_KEYS)

    def read_written(self, start: bytes, end: bytes, since_ms: float) -> tuple[Pairs, bytes | None]:
        """Read the next records of a range in one partition that were written no earlier than ``since_ms``.

        The result and the errors are those of :meth:`read_dead`.
        """
        end = min(end, start[:ENGINE_HEAD_BYTES] + AFTER_KEYS)
        in_tables = self._tables.search_written(start, end, since_ms, self._times)
        return _advance([self._scan_written(start, end, since_ms), *in_tables], start, end)

    def _scan_written(self, start: bytes, end: bytes, since_ms: float) -> Search:
        remaining = self._tables.iterate_unindexed(start, end)
        while pairs := read_chunk(remaining):
            records = [record for _, record in pairs]
            writes = self._times.writes(records)
            recent = [pair for pair, write_ms in zip(pairs, writes, strict=True) if write_ms >= since_ms]
            yield SearchStep(recent, pairs[-1][0] + b"\0", records)

    def check_against_scan(self, head: bytes) -> None:
        """Assert that the index of a partition agrees with a full scan. Only the simulator and tests call this.

        Raises:
            CorruptionError: The partition is corrupt.
        """
        end = head + AFTER_KEYS
        if not (pairs := list(iterate(self._engine, head, end))):
            return
        records = [record for _, record in pairs]
        deaths, writes = self._times.deaths(records), self._times.writes(records)
        assert self.earliest_death_ms(head) <= min(deaths), "the time index knows the earliest death"
        # Read from a copy, so that the check does not correct the spans of the mode.
        index = TimeIndex(self._engine, self._times)
        if head in self._spans:
            index._spans[head] = copy(self._spans[head])
        until_ms, since_ms = _median([each for each in deaths if each < inf] or [0.0]), _median(writes)
        dead, start = index.read_dead(head, until_ms)
        while start is not None:
            more, start = index.read_dead(start, until_ms)
            dead += more
        expected = [pair for pair, death_ms in zip(pairs, deaths, strict=True) if death_ms <= until_ms]
        assert dead == expected, "the time index finds exactly the dead records"
        recent, start = index.read_written(head, end, since_ms)
        while start is not None:
            more, start = index.read_written(start, end, since_ms)
            recent += more
        expected = [pair for pair, write_ms in zip(pairs, writes, strict=True) if write_ms >= since_ms]
        assert recent == expected, "the time index finds exactly the recent records"


def _median(times: Sequence[float]) -> float:
    return sorted(times)[len(times) // 2]


def _advance(searches: Sequence[Search], start: bytes, end: bytes) -> tuple[Pairs, bytes | None]:
    """Advance the search that is furthest behind, repeatedly, and return the pairs that all searches have passed."""
    positions = [(start, number) for number in range(len(searches))]
    pairs: Pairs = []
    next_start: bytes | None = None
    count = size_bytes = 0
    while positions and positions[0][0] < end:
        position, number = positions[0]
        if count >= _READ_RECORDS or size_bytes >= _READ_BYTES:
            next_start = end = position
            break
        if (step := next(searches[number], None)) is None:
            heappop(positions)
            continue
        heapreplace(positions, (step.next_key, number))
        pairs += step.pairs
        # The first step of each search is free, so that a read makes progress however many searches there are.
        if position > start:
            count += max(len(step.examined), _MIN_STEP_RECORDS)
            size_bytes += sum(map(len, step.examined))
    pairs = sorted(pair for pair in pairs if pair[0] < end)
    if len(pairs) > _READ_RECORDS:
        return pairs[:_READ_RECORDS], pairs[_READ_RECORDS][0]
    return pairs, next_start
