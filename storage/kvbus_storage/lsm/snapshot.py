"""Point-in-time snapshots of an engine."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from operator import itemgetter

from kvbus.core.types import Lsn
from kvbus_storage.lsm.levels import FilterStats, Levels
from kvbus_storage.memtable import Memtable
from kvbus_storage.merge import Chunk, merge
from kvbus_storage.tombstone import TOMBSTONE


class LsmSnapshot:
    """A :class:`~kvbus.ports.engine.Snapshot` over immutable memtables, newest first, and a set of levels.

    ``filter_stats`` collects the Bloom filter statistics of its reads.
    """

    def __init__(self, lsn: Lsn, memtables: Sequence[Memtable], levels: Levels, filter_stats: FilterStats) -> None:
        self.lsn = lsn
        self._memtables = tuple(memtables)
        self._levels = levels
        self._filter_stats = filter_stats

    def get(self, key: bytes) -> bytes | None:
        """Return the record at ``key``, or None."""
        record = next((entry for table in self._memtables if (entry := table.get(key)) is not None), None)
        if record is None:
            record = self._levels.find(key, self._filter_stats)
        return None if record is TOMBSTONE else record

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield ``(key, record)`` with ``start <= key < end`` in key order."""
        return iterate_all(self._memtables, self._levels, start, end, reverse=False)

    def close(self) -> None:
        """Release the memtables and tables."""
        self._memtables, self._levels = (), Levels()


def scan_all(memtables: Sequence[Memtable], levels: Levels, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield a merged, point-in-time scan of a key range over ``memtables`` (newest first) and ``levels``."""
    ranges = [table.range(start, end) for table in memtables]
    return _pairs([*(iter([chunk]) for chunk in ranges if chunk[0]), *levels.scan(start, end)])


def iterate_all(
    memtables: Sequence[Memtable], levels: Levels, start: bytes, end: bytes, *, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Yield a key range as :func:`scan_all` does, but without copying it. The memtables must not change meanwhile."""
    runs = [table.chunks(start, end, reverse=reverse) for table in memtables]
    if reverse:
        return _pairs_backwards([*runs, *(run.scan_backwards(start, end) for run in levels.runs)])
    return _pairs([*runs, *levels.scan(start, end)])


def _pairs_backwards(runs: list[Iterator[Chunk]]) -> Iterator[tuple[bytes, bytes]]:
    last: bytes | None = None
    # For equal keys, the merge yields the entry of the newest run first.
    for key, record in heapq.merge(*map(_descending, runs), key=itemgetter(0), reverse=True):
        if key != last and record is not TOMBSTONE:
            yield key, record
        last = key


def _descending(chunks: Iterator[Chunk]) -> Iterator[tuple[bytes, bytes]]:
    for keys, records in chunks:
        yield from zip(reversed(keys), reversed(records), strict=True)


def _pairs(runs: list[Iterator[Chunk]]) -> Iterator[tuple[bytes, bytes]]:
    for keys, records in merge(runs):
        for pair in zip(keys, records, strict=True):
            if pair[1] is not TOMBSTONE:
                yield pair
