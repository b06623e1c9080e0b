"""The levels of the LSM tree.

Level 0 consists of sorted runs, newest first. Every other level is a single run. The tables of a run are in key order
and do not overlap. The first run that contains a key has its newest version.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import compress, pairwise

from kvbus.core.keyspace import key_range
from kvbus.ports.engine import ReadPath, ReadTable
from kvbus_storage.merge import Chunk
from kvbus_storage.table.bloom import hash_key, hash_keys
from kvbus_storage.table.format import table_name
from kvbus_storage.table.table import Table

LEVELS = 7
"""The number of levels. Level 6 is the last one and has no size limit."""
_FEW_RUNS = 6
"""A lookup tries up to this many runs one by one. With more, it first narrows them down by its guard interval."""


class Run:
    """A sorted run of non-overlapping tables. ``number`` distinguishes the runs of level 0."""

    __slots__ = ("first_keys", "last_keys", "level", "number", "tables")

    def __init__(self, level: int, number: int, tables: Iterable[Table]) -> None:
        self.level = level
        self.number = number
        self.tables = sorted(tables, key=lambda table: table.first_key)
        self.first_keys = [table.first_key for table in self.tables]
        self.last_keys = [table.last_key for table in self.tables]

    @property
    def size_bytes(self) -> int:
        return sum(table.meta.size_bytes for table in self.tables)

    def table_of(self, key: bytes) -> Table | None:
        """Return the table whose key range contains ``key``, or None."""
        index = bisect_left(self.last_keys, key)
        if index < len(self.tables) and self.tables[index].first_key <= key:
            return self.tables[index]
        return None

    def overlapping(self, first: bytes, last: bytes) -> list[Table]:
        """Return the tables whose key ranges overlap ``first`` to ``last``, inclusive."""
        return self.tables[bisect_left(self.last_keys, first) : bisect_right(self.first_keys, last)]

    def has_tables_in(self, start: bytes, end: bytes | None) -> bool:
        """Return whether a table may have keys with ``start <= key < end``. If ``end`` is None, it is unbounded."""
        index = bisect_left(self.last_keys, start)
        return index < len(self.tables) and (end is None or self.first_keys[index] < end)

    def scan(self, start: bytes, end: bytes) -> Iterator[Chunk]:
        """Yield the entries with ``start <= key < end`` in order, omitting deleted ranges."""
        for table in self.tables[bisect_left(self.last_keys, start) :]:
            if table.first_key >= end:
                return
            for visible_from, visible_to in table.visible(start, end):
                yield from table.scan(visible_from, visible_to)

    def scan_backwards(self, start: bytes, end: bytes) -> Iterator[Chunk]:
        """Yield the same entries as :meth:`scan`, starting with the last chunk. The keys within a chunk ascend."""
        for table in reversed(self.tables[bisect_left(self.last_keys, start) : bisect_left(self.first_keys, end)]):
            for visible_from, visible_to in reversed(table.visible(start, end)):
                yield from table.scan_backwards(visible_from, visible_to)


@dataclass(slots=True)
class FilterStats:
    """Bloom filter statistics: the numbers of lookups, positive results and false positives."""

    probes: int = 0
    positives: int = 0
    false_positives: int = 0


@dataclass(frozen=True, slots=True)
class Levels:
    """An immutable set of tables, like LevelDB's ``Version``. Scans and snapshots keep a reference to it.

    ``runs`` is in lookup order. ``guards`` lists the keys at which tables are split.
    """

    runs: tuple[Run, ...] = ()
    guards: tuple[bytes, ...] = ()
    _interval_runs: dict[int, list[Run]] = field(default_factory=dict[int, list[Run]], compare=False, repr=False)
    _keyspace_bytes: dict[tuple[int, int], int] = field(
        default_factory=dict[tuple[int, int], int], compare=False, repr=False
    )

    def tables(self) -> Iterator[Table]:
        for run in self.runs:
            yield from run.tables

    def check_invariants(self) -> None:
        """Assert the order of the runs, tables and guards. The check visits every table."""
        for newer, older in pairwise(self.runs):
            assert (newer.level, -newer.number) < (older.level, -older.number), "runs are in lookup order"
            assert older.level == 0 or newer.level < older.level, "only level 0 has several runs"
        for run in self.runs:
            assert all(a.last_key < b.first_key for a, b in pairwise(run.tables)), "the tables of a run do not overlap"
        assert list(self.guards) == sorted(self.guards), "guards are in key order"

    def sizes(self) -> dict[int, int]:
        """Return the total file size of each level."""
        sizes = dict.fromkeys(range(LEVELS), 0)
        for run in self.runs:
            sizes[run.level] += run.size_bytes
        return sizes

    def keyspace_bytes(self, space: int, partitions: int) -> int:
        """Estimate the size of a keyspace's ``partitions``, including the deleted data that is still in the files."""
        if (size_bytes := self._keyspace_bytes.get((space, partitions))) is None:
            start, end = key_range(space, partitions)
            tables = [table for run in self.runs for table in run.overlapping(start, end)]
            size_bytes = sum(table.approximate_bytes(start, end) for table in tables)
            self._keyspace_bytes[space, partitions] = size_bytes
        return size_bytes

    def level(self, level: int) -> list[Run]:
        """Return the runs of a level, newest first. Only level 0 can have more than one."""
        return [run for run in self.runs if run.level == level]

    def find(self, key: bytes, filter_stats: FilterStats) -> bytes | None:
        """Return the record at ``key``, TOMBSTONE for a tombstone, or None.

        Raises:
            CorruptionError: A block is corrupt.
        """
        hashed = hash_key(key)
        for run in self.runs if len(self.runs) <= _FEW_RUNS else self._runs_near(key):
            tables = run.tables
            index = bisect_left(run.last_keys, key)
            if index == len(tables):
                continue
            table = tables[index]
            if key < table.first_key:
                continue
            filter_stats.probes += 1
            if hashed not in table.bloom:
                continue
            if table.deleted_ranges and table.is_deleted(key):
                continue
            filter_stats.positives += 1
            record = table.find(key)
            if record is not None:
                return record
            filter_stats.false_positives += 1
        return None

    def _runs_near(self, key: bytes) -> list[Run]:
        """Return the runs that have tables in the guard interval of ``key``. Tiers elsewhere then cost it nothing."""
        interval = bisect_right(self.guards, key)
        if (runs := self._interval_runs.get(interval)) is None:
            start = self.guards[interval - 1] if interval else b""
            end = self.guards[interval] if interval < len(self.guards) else None
            runs = self._interval_runs[interval] = [run for run in self.runs if run.has_tables_in(start, end)]
        return runs

    def find_many(self, keys: list[bytes], filter_stats: FilterStats) -> dict[bytes, bytes]:
        """Return the result of :meth:`find` for those of the sorted ``keys`` that a table has.

        Each filter is probed for all its keys in one pass, so that a deep level 0 costs a batch little time.

        Raises:
            CorruptionError: A block is corrupt.
        """
        records: dict[bytes, bytes] = {}
        hashes = list(hash_keys(keys))
        for run in self.runs:
            end, count = 0, len(records)
            while end < len(keys) and (index := bisect_left(run.last_keys, keys[end])) < len(run.tables):
                table = run.tables[index]
                begin, end = bisect_left(keys, table.first_key, end), bisect_right(keys, table.last_key, end)
                filter_stats.probes += end - begin
                for key in compress(keys[begin:end], map(table.bloom.__contains__, hashes[begin:end])):
                    if table.deleted_ranges and table.is_deleted(key):
                        continue
                    filter_stats.positives += 1
                    if (record := table.find(key)) is None:
                        filter_stats.false_positives += 1
                    else:
                        records[key] = record
            if len(records) > count:
                are_missing = [key not in records for key in keys]
                keys, hashes = list(compress(keys, are_missing)), list(compress(hashes, are_missing))
        return records

    def explain(self, key: bytes) -> ReadPath:
        """Return the path that :meth:`find` would take, without changing the block cache.

        Raises:
            CorruptionError: A block is corrupt.
        """
        path = ReadPath(memtable="miss", blooms=[], sstables=[])
        hashed = hash_key(key)
        for run in self.runs:
            table = run.table_of(key)
            if table is None:
                continue
            may_contain = hashed in table.bloom
            path["blooms"].append((table_name(table.number), "maybe" if may_contain else "no"))
            if not may_contain:
                continue
            block = table.block_of(key)
            has_key = not table.is_deleted(key) and key in table.entries(block)[0]
            path["sstables"].append(
                ReadTable(
                    table=table_name(table.number),
                    level=run.level,
                    block=block,
                    cached=table.is_cached(block),
                    found=has_key,
                )
            )
            if has_key:
                break
        return path

    def scan(self, start: bytes, end: bytes) -> list[Iterator[Chunk]]:
        """Return an iterator over the key range for each run that overlaps it, newest run first."""
        return [run.scan(start, end) for run in self.runs if run.has_tables_in(start, end)]

    def without(self, deleted_ranges: Iterable[tuple[int, bytes, bytes]]) -> Levels:
        """Return a copy with the ``(table number, start, end)`` range deletions applied."""
        positions = {table.number: (run.level, run.number, table) for run in self.runs for table in run.tables}
        for number, start, end in deleted_ranges:
            if number in positions:
                level, run_number, table = positions[number]
                positions[number] = level, run_number, table.without(start, end)
        present = {id(table) for table in self.tables()}
        new = [position for position in positions.values() if id(position[2]) not in present]
        return self.changed(new, ()) if new else self

    def changed(
        self, added: Iterable[tuple[int, int, Table]], removed: Iterable[int], guards: Iterable[bytes] | None = None
    ) -> Levels:
        """Return a copy that includes the ``added`` tables and excludes the ``removed`` table numbers.

        Each added item is ``(level, run, table)``. Adding an existing table moves it. If ``guards`` is given, it
        replaces the current guards.
        """
        added = list(added)
        replaced = {*removed, *(table.number for _, _, table in added)}
        positions: dict[tuple[int, int], list[Table]] = {}
        for run in self.runs:
            positions[run.level, run.number] = [table for table in run.tables if table.number not in replaced]
        for level, number, table in added:
            positions.setdefault((level, number), []).append(table)
        runs = [Run(level, number, tables) for (level, number), tables in positions.items() if tables]
        runs.sort(key=lambda run: (run.level, -run.number))
        return Levels(tuple(runs), self.guards if guards is None else tuple(guards))
