"""Searches of the tables' time indexes, for dead records and for recently written records.

An overwritten or purged record stays in its table until a compaction. A search for dead records therefore raises the
earliest death of each block that it reads (``Table.deaths``) to that of the block's current records. Later searches
skip the other records.
"""

from bisect import bisect_left
from collections.abc import Iterator
from math import inf

from kvbus.core.keyspace import AFTER_KEYS, ENGINE_HEAD_BYTES
from kvbus.ports.engine import RecordTimes, Search, SearchStep
from kvbus_storage.lsm.levels import FilterStats, Levels
from kvbus_storage.lsm.memtables import Memtables
from kvbus_storage.merge import Chunk
from kvbus_storage.table.table import Table
from kvbus_storage.table.times import Section
from kvbus_storage.tombstone import TOMBSTONE


def run_searches(memtables: Memtables, levels: Levels) -> list[RunSearch]:
    return [RunSearch(memtables, levels, position) for position in range(len(levels.runs))]


class RunSearch:
    """Searches the run ``levels.runs[position]`` for records that no memtable and no newer run supersedes."""

    __slots__ = ("_memtables", "_newer", "_run")

    def __init__(self, memtables: Memtables, levels: Levels, position: int) -> None:
        self._memtables = memtables
        self._run, self._newer = levels.runs[position], Levels(levels.runs[:position])

    def earliest_death_ms(self, head: bytes) -> float:
        """Return a time before which no current record of a partition dies."""
        sections = self._sections(head, head + AFTER_KEYS)
        return min((_earliest_death_ms(table, section) for table, section in sections), default=inf)

    def dead(self, start: bytes, until_ms: float, times: RecordTimes) -> Search:
        """Find the records from ``start`` to the end of its partition that die no later than ``until_ms``."""
        head = start[:ENGINE_HEAD_BYTES]
        end = head + AFTER_KEYS
        for table, section in self._sections(start, end):
            if section.earliest_death_ms > until_ms:
                continue
            if (due_ms := table.deaths.get(head)) is None:
                due_ms = table.deaths[head] = table.read_times(section)[0]
            for slot in _slots(table, section, start, end):
                if (floor_ms := due_ms[slot]) > until_ms:
                    continue
                block = section.first_block + slot
                # The block's new time must also cover its records before ``start``.
                keys, records = _records(table, block, head, end)
                deaths = times.deaths(records)
                dead = self._current(table, keys, [at for at, ms in enumerate(deaths) if floor_ms <= ms <= until_ms])
                remaining = [deaths[at] for at in dead] or [death_ms for death_ms in deaths if death_ms > until_ms]
                due_ms[slot] = min(remaining, default=inf)
                pairs = [(keys[at], records[at]) for at in dead if keys[at] >= start]
                yield SearchStep(pairs, table.key_after(block), records)

    def written(self, start: bytes, end: bytes, since_ms: float, times: RecordTimes) -> Search:
        """Find the records of a range in one partition that were written no earlier than ``since_ms``."""
        for table, section in self._sections(start, end):
            if section.newest_write_ms < since_ms:
                continue
            newest_ms = table.read_times(section)[1]
            for slot in _slots(table, section, start, end):
                if newest_ms[slot] < since_ms:
                    continue
                block = section.first_block + slot
                keys, records = _records(table, block, start, end)
                recent = [at for at, write_ms in enumerate(times.writes(records)) if write_ms >= since_ms]
                pairs = [(keys[at], records[at]) for at in self._current(table, keys, recent)]
                yield SearchStep(pairs, table.key_after(block), records)

    def _sections(self, start: bytes, end: bytes) -> Iterator[tuple[Table, Section]]:
        for table in self._run.overlapping(start, end):
            if table.visible(start, end) and (section := table.section(start[:ENGINE_HEAD_BYTES])) is not None:
                yield table, section

    def _current(self, table: Table, keys: list[bytes], positions: list[int]) -> list[int]:
        """Return those of the ascending ``positions`` in ``keys`` whose records in ``table`` are still current."""
        if table.deleted_ranges:
            positions = [at for at in positions if not table.is_deleted(keys[at])]
        if not positions:
            return positions
        in_memory = self._memtables.multi_get([keys[at] for at in positions])
        positions = [at for at, record in zip(positions, in_memory, strict=True) if record is None]
        superseded = self._newer.find_many([keys[at] for at in positions], FilterStats())
        return [at for at in positions if keys[at] not in superseded]


def _earliest_death_ms(table: Table, section: Section) -> float:
    return min(table.deaths.get(section.head, (section.earliest_death_ms,)))


def _slots(table: Table, section: Section, start: bytes, end: bytes) -> range:
    """Return the positions within ``section`` of the blocks that may have keys from ``start`` to ``end``."""
    first = section.first_block
    return range(max(table.block_of(start) - first, 0), min(table.block_of(end) - first + 1, section.blocks))


def _records(table: Table, block: int, start: bytes, end: bytes) -> Chunk:
    """Return a block's entries with ``start <= key < end``, without tombstones."""
    keys, records = table.entries(block)
    low, high = bisect_left(keys, start), bisect_left(keys, end)
    if TOMBSTONE not in records:
        return keys[low:high], records[low:high]
    kept = [at for at in range(low, high) if records[at] is not TOMBSTONE]
    return [keys[at] for at in kept], [records[at] for at in kept]
