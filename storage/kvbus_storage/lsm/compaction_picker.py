"""The compaction picker for levelled compaction. This module performs no I/O.

The picker chooses either a bounded part of the level that is furthest above its target size, or tables with many
tombstones.

A *run* is a sorted sequence of tables that do not overlap. *Guards* are keys that divide levels 0 and 1 into intervals.
Level 0 is scored by its *depth*, which is the number of runs that overlap in one interval. A compaction from level 0
therefore takes one interval rather than all of level 1. If the interval has many runs, the compaction takes only the
oldest runs.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

from kvbus_storage.lsm.levels import LEVELS, Levels, Run
from kvbus_storage.options import EngineOptions
from kvbus_storage.table.table import Table

_MAX_GUARDS_FACTOR = 4
_ENTRIES_PER_TOMBSTONE = 16
"""The maximum number of entries that a compaction may rewrite for each tombstone that it moves down a level.

The value roughly matches the write amplification of an ordinary write at that level. As a result, up to about 1/16 of a
level may be garbage.
"""
_RUNS_AT_ONCE = 4
"""The maximum number of level 0 runs in one compaction, as a multiple of ``level0_runs``.

The limit exists because each run keeps a block in memory, and flushes wait for the compaction.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Compaction:
    """A compaction that the picker has chosen.

    ``runs`` lists the inputs, newest first, and ``to`` is the output level.

    ``drops_removals`` is true if tombstones can be dropped, because no other table can contain an older version of any
    input key. ``moves`` is true for a trivial move, in which the only input table changes level without being
    rewritten. ``removals`` is the number of tombstones in the inputs from the levels above ``to``.
    """

    runs: list[list[Table]]
    to: int
    drops_removals: bool
    moves: bool
    run: int = 0
    removals: int = 0

    @property
    def tables(self) -> list[Table]:
        """All input tables."""
        return [table for run in self.runs for table in run]


class ManualCompaction:
    """A manual compaction, which moves all data into the deepest non-empty level, one level at a time.

    On reaching a level, the compaction notes the tables in that level and ignores any that are added later. It
    therefore finishes even under continuous writes.
    """

    def __init__(self) -> None:
        self._found: dict[int, frozenset[int]] = {}

    def tables(self, levels: Levels, level: int) -> frozenset[int]:
        """Return the numbers of the tables in ``level`` that remain to be compacted."""
        here = frozenset(table.number for run in levels.level(level) for table in run.tables)
        return here & self._found.setdefault(level, here)


class CompactionPicker:
    """Picks compactions, rotating through the key range of each level so that every table is eventually chosen."""

    def __init__(self, options: EngineOptions) -> None:
        self._options = options
        self._cursors = [b""] * LEVELS

    def pick(
        self, levels: Levels, avoid: Collection[int] = (), order: ManualCompaction | None = None
    ) -> Compaction | None:
        """Return the next compaction that involves none of the table numbers in ``avoid``, or None if none is due.

        Oversized levels have the highest priority. They are followed by the manual compaction ``order``, then by tables
        with many tombstones, and finally by tables with deleted ranges.
        """
        due = [level for score, level in sorted(self._scores(levels), reverse=True) if score >= 1]
        for level in due:
            for candidate in self._candidates(levels, level, avoid):
                return candidate
        if order is not None:
            for candidate in self._manual_candidates(levels, order, avoid):
                return candidate
        return next(self._with_many_removals(levels, avoid), None) or _with_dropped_keys(levels, avoid)

    def _manual_candidates(
        self, levels: Levels, order: ManualCompaction, avoid: Collection[int]
    ) -> Iterator[Compaction]:
        used = sorted({run.level for run in levels.runs})
        for level in used:
            if (level == 0 or level < used[-1]) and (wanted := order.tables(levels, level)):
                yield from (
                    each for each in self._candidates(levels, level, avoid) if _includes_any(each.tables, wanted)
                )

    def _with_many_removals(self, levels: Levels, avoid: Collection[int]) -> Iterator[Compaction]:
        """Yield compactions that move tombstones down a level, where tombstones are a large enough share of the input.

        These compactions cannot go on for ever. A tombstone moves at most once per level, and is dropped when no older
        data is below it.
        """
        for level in range(LEVELS - 1):
            tables = [
                table
                for run in levels.level(level)
                for table in run.tables
                if _worth_compacting(table.meta.removals, table)
            ]
            if tables:
                below = (self._compaction(levels, [[table]], level + 1) for table in tables)
                for each in below if level else self._level0_candidates(levels, avoid):
                    if _worth_compacting(each.removals, *each.tables) and not _includes_any(each.tables, avoid):
                        yield each

    def _candidates(self, levels: Levels, level: int, avoid: Collection[int]) -> Iterator[Compaction]:
        candidates = self._level0_candidates(levels, avoid) if level == 0 else self._level_candidates(levels, level)
        return (candidate for candidate in candidates if not _includes_any(candidate.tables, avoid))

    def depth(self, levels: Levels, avoid: Collection[int] = ()) -> int:
        """Return the depth of level 0, which is the largest number of runs that overlap in one guard interval.

        Only consecutive runs are counted. A run that has a table from ``avoid`` in the interval resets the count.
        """
        depths = [0] * (len(levels.guards) + 1)
        deepest = 0
        for run in levels.level(0):
            met: dict[int, bool] = {}
            for table in run.tables:
                for interval in _guard_intervals(levels.guards, table):
                    met[interval] = met.get(interval, False) or table.number in avoid
            for interval, is_avoided in met.items():
                depths[interval] = 0 if is_avoided else depths[interval] + 1
                deepest = max(deepest, depths[interval])
        return deepest

    def _scores(self, levels: Levels) -> list[tuple[float, int]]:
        scores = [(self.depth(levels) / self._options.level0_runs, 0)]
        target: float = self._options.level1_bytes
        for level in range(1, LEVELS - 1):
            runs = levels.level(level)
            scores.append(((runs[0].size_bytes if runs else 0) / target, level))
            target *= self._options.level_ratio
        return scores

    def _intervals(self, levels: Levels) -> list[tuple[int, int, int]]:
        """Return ``(depth, bytes, interval number)`` for each guard interval of level 0."""
        depths = [0] * (len(levels.guards) + 1)
        sizes = [0] * (len(levels.guards) + 1)
        for run in levels.level(0):
            touched: dict[int, None] = {}
            for table in run.tables:
                for interval in _guard_intervals(levels.guards, table):
                    touched[interval] = None
                    sizes[interval] += table.meta.size_bytes
            for interval in touched:
                depths[interval] += 1
        return list(zip(depths, sizes, range(len(depths)), strict=True))

    def _level0_candidates(self, levels: Levels, avoid: Collection[int]) -> Iterator[Compaction]:
        """Yield a level 0 compaction for each guard interval, deepest interval first.

        Each compaction includes the overlapping level 1 tables. If an interval has many runs, only the oldest runs are
        taken. Tables in ``avoid`` can block the compaction. In that case, the longest unblocked sequence of runs is
        merged within level 0 instead.
        """
        guards, runs = levels.guards, levels.level(0)
        for depth, _, interval in sorted(self._intervals(levels), reverse=True):
            if not depth:
                return
            chosen = [[table for table in run.tables if interval in _guard_intervals(guards, table)] for run in runs]
            # Add all tables that overlap the chosen tables. This is needed because a table that was written before a
            # guard was added can span several intervals.
            while (wider := _overlapping(runs, chosen)) != chosen:
                chosen = wider
            inputs_by_run = [(run.number, tables) for run, tables in zip(runs, chosen, strict=True) if tables]
            oldest = inputs_by_run[-_RUNS_AT_ONCE * self._options.level0_runs :]
            downwards = self._compaction(levels, [tables for _, tables in oldest], 1)
            if not _includes_any(downwards.tables, avoid):
                yield downwards
                continue
            longest = list[tuple[int, list[Table]]]()
            for is_avoided, stretch in groupby(inputs_by_run, lambda each: _includes_any(each[1], avoid)):
                longest = longest if is_avoided else max(longest, list(stretch), key=len)
            if len(longest) > 1 and len(longest) >= self._options.level0_runs:
                inputs = [tables for _, tables in longest]
                yield Compaction(runs=inputs, to=0, run=longest[0][0], drops_removals=False, moves=False)

    def _level_candidates(self, levels: Levels, level: int) -> Iterator[Compaction]:
        """Yield a compaction for each table in ``level``, starting after the table that was yielded last."""
        (run,) = levels.level(level)
        begin = bisect_right([table.first_key for table in run.tables], self._cursors[level])
        for table in (*run.tables[begin:], *run.tables[:begin]):
            self._cursors[level] = table.first_key
            yield self._compaction(levels, [[table]], level + 1)

    def _compaction(self, levels: Levels, runs: list[list[Table]], target_level: int) -> Compaction:
        first, last = _bounds([table for run in runs for table in run])
        below = [table for run in levels.level(target_level) for table in run.overlapping(first, last)]
        inputs = [*runs, below] if below else runs
        first, last = _bounds([table for run in inputs for table in run])
        only = inputs[0][0] if len(inputs) == len(inputs[0]) == 1 else None
        return Compaction(
            runs=inputs,
            to=target_level,
            drops_removals=not _overlaps_deeper_level(levels, target_level, first, last),
            moves=only is not None and not only.hidden and not only.meta.removals,
            removals=sum(table.meta.removals for run in runs for table in run),
        )


def choose_guards(levels: Levels, options: EngineOptions) -> list[bytes]:
    """Return the guards at which new tables in levels 0 and 1 should be split.

    Guards are added so that no interval of level 1 holds much more than ``guard_bytes``. The number of guards is
    limited to four times the number that a full level 1 needs. If there are too many, the guards with the least data in
    their two adjacent intervals are removed first. Such guards remain from key ranges that the workload no longer
    writes to.
    """
    found = list(levels.guards)
    for run in levels.level(1):
        size = 0
        for table in run.tables:
            if table.first_key in levels.guards:
                size = 0
            if size >= options.guard_bytes:
                found.append(table.first_key)
                size = 0
            size += table.meta.size_bytes
    found.sort()
    most = _MAX_GUARDS_FACTOR * max(options.level1_bytes // options.guard_bytes, 1)
    if len(found) > most:
        sizes = [0] * (len(found) + 1)
        for run in (*levels.level(0), *levels.level(1)):
            for table in run.tables:
                sizes[bisect_right(found, table.first_key)] += table.meta.size_bytes
        while len(found) > most:
            least = min(range(len(found)), key=lambda index: sizes[index] + sizes[index + 1])
            sizes[least : least + 2] = [sizes[least] + sizes[least + 1]]
            del found[least]
    return found


def _with_dropped_keys(levels: Levels, avoid: Collection[int]) -> Compaction | None:
    """Return a compaction that rewrites one table in level 1 or deeper without its deleted ranges, or None."""
    for run in levels.runs:
        for table in run.tables if run.level else ():
            if table.hidden and table.number not in avoid:
                older = _overlaps_deeper_level(levels, run.level, table.first_key, table.last_key)
                return Compaction(runs=[[table]], to=run.level, drops_removals=not older, moves=False)
    return None


def _worth_compacting(removals: int, *tables: Table) -> bool:
    """Return whether moving ``removals`` tombstones down a level justifies rewriting ``tables``."""
    return removals * _ENTRIES_PER_TOMBSTONE >= sum(table.meta.entries for table in tables)


def _overlaps_deeper_level(levels: Levels, level: int, first: bytes, last: bytes) -> bool:
    """Return whether a level deeper than ``level`` may contain keys from ``first`` to ``last``."""
    return any(run.level > level and run.overlapping(first, last) for run in levels.runs)


def _guard_intervals(guards: Sequence[bytes], table: Table) -> range:
    """Return the numbers of the guard intervals that the table's key range overlaps."""
    return range(bisect_right(guards, table.first_key), bisect_right(guards, table.last_key) + 1)


def _includes_any(tables: Iterable[Table], avoid: Collection[int]) -> bool:
    return any(table.number in avoid for table in tables)


def _overlapping(runs: list[Run], chosen: list[list[Table]]) -> list[list[Table]]:
    first, last = _bounds([table for run in chosen for table in run])
    return [run.overlapping(first, last) for run in runs]


def _bounds(tables: list[Table]) -> tuple[bytes, bytes]:
    return min(table.first_key for table in tables), max(table.last_key for table in tables)
