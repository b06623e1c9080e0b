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
from math import inf

from kvbus_storage.lsm.levels import LEVELS, Levels, Run
from kvbus_storage.options import EngineOptions
from kvbus_storage.table.table import Table

_MAX_GUARDS_FACTOR = 4
_ENTRIES_PER_TOMBSTONE = 16
"""The maximum number of entries that a compaction may rewrite for each tombstone that it moves down a level.

The value roughly matches the write amplification of an ordinary write at that level. As a result, up to about 1/16 of a
level may be garbage.
"""
_MAX_RUNS_FACTOR = 4
"""The maximum number of level 0 runs in one compaction, as a multiple of ``level0_runs``.

The limit exists because each run keeps a block in memory, and flushes wait for the compaction.
"""
_DEFERRED_SCORES = {0: 2, 1: 2}
"""The multiples of their usual limits at which levels 0 and 1 are compacted while tombstones keep arriving."""
_MAX_INPUT_FACTOR = 3
"""The usual limit on the input of a level 0 compaction, as a multiple of ``level1_bytes``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Compaction:
    """A compaction that the picker has chosen.

    ``runs`` lists the inputs, newest first.

    ``drops_tombstones`` is true if tombstones can be dropped, because no other table can contain an older version of
    any input key. ``is_trivial_move`` is true if the only input table changes level without
    being rewritten. ``tombstones`` is the number of tombstones in the inputs from the levels above ``output_level``.
    ``newer_runs`` are not rewritten, but the output omits the keys that they contain.
    """

    runs: list[list[Table]]
    output_level: int
    drops_tombstones: bool
    is_trivial_move: bool
    run: int = 0
    tombstones: int = 0
    newer_runs: Sequence[Sequence[Table]] = ()

    @property
    def tables(self) -> list[Table]:
        """All input tables."""
        return [table for run in self.runs for table in run]

    @property
    def needed_bytes(self) -> int:
        """The free space that the output needs if the inputs hold no garbage."""
        return 0 if self.is_trivial_move else sum(table.meta.size_bytes for table in self.tables)


class ManualCompaction:
    """A manual compaction, which moves all data into the deepest non-empty level, one level at a time.

    On reaching a level, the compaction notes the tables in that level and ignores any that are added later. It
    therefore finishes even under continuous writes.
    """

    def __init__(self) -> None:
        self._initial_tables: dict[int, frozenset[int]] = {}

    def tables(self, levels: Levels, level: int) -> frozenset[int]:
        """Return the numbers of the tables in ``level`` that remain to be compacted."""
        current = frozenset(table.number for run in levels.level(level) for table in run.tables)
        return current & self._initial_tables.setdefault(level, current)


class CompactionPicker:
    """Picks compactions, rotating through the key range of each level so that every table is eventually chosen.

    Attributes:
        max_bytes: The disk space that a compaction may use.
        lacks_space: Whether the last :meth:`pick` has skipped a compaction that needs more.
        expects_tombstones: Whether many more tombstones will soon be flushed. The upper levels then wait for them, so
            that short-lived records are rewritten less often before they are removed.
    """

    def __init__(self, options: EngineOptions) -> None:
        self.options = options
        self._cursors = [b""] * LEVELS
        self.max_bytes = inf
        self.lacks_space = self.expects_tombstones = False

    def pick(
        self, levels: Levels, excluded: Collection[int] = (), manual: ManualCompaction | None = None
    ) -> Compaction | None:
        """Return the next compaction that involves none of the table numbers in ``excluded``, or None if none is due.

        Oversized levels have the highest priority. They are followed by the ``manual`` compaction, then by
        tables with many tombstones, and finally by tables with deleted ranges.
        """
        self.lacks_space = False
        for candidate in self._due(levels, excluded, manual):
            if candidate.needed_bytes <= self.max_bytes:
                return candidate
            self.lacks_space = True
        return None

    def _due(self, levels: Levels, excluded: Collection[int], manual: ManualCompaction | None) -> Iterator[Compaction]:
        limits = _DEFERRED_SCORES if self.expects_tombstones else {}
        due = [level for score, level in sorted(self._scores(levels), reverse=True) if score >= limits.get(level, 1)]
        for level in due:
            yield from self._candidates(levels, level, excluded)
        if manual is not None:
            yield from self._manual_candidates(levels, manual, excluded)
        yield from self._with_many_tombstones(levels, excluded)
        if rewrite := _with_deleted_ranges(levels, excluded):
            yield rewrite

    def _manual_candidates(
        self, levels: Levels, manual: ManualCompaction, excluded: Collection[int]
    ) -> Iterator[Compaction]:
        populated = sorted({run.level for run in levels.runs})
        for level in populated:
            if (level == 0 or level < populated[-1]) and (pending := manual.tables(levels, level)):
                yield from (
                    each for each in self._candidates(levels, level, excluded) if _includes_any(each.tables, pending)
                )

    def _with_many_tombstones(self, levels: Levels, excluded: Collection[int]) -> Iterator[Compaction]:
        """Yield compactions that move tombstones down a level, where tombstones are a large enough share of the input.

        These compactions cannot go on for ever. A tombstone moves at most once per level, and is dropped when no older
        data is below it.
        """
        for level in range(1 if self.expects_tombstones else 0, LEVELS - 1):
            tables = [
                table
                for run in levels.level(level)
                for table in run.tables
                if _worth_compacting(table.meta.tombstones, table)
            ]
            if tables:
                below = (self._compaction(levels, [[table]], level + 1) for table in tables)
                for each in below if level else self._level0_candidates(levels, excluded):
                    if _worth_compacting(each.tombstones, *each.tables) and not _includes_any(each.tables, excluded):
                        yield each

    def _candidates(self, levels: Levels, level: int, excluded: Collection[int]) -> Iterator[Compaction]:
        candidates = self._level0_candidates(levels, excluded) if level == 0 else self._level_candidates(levels, level)
        return (candidate for candidate in candidates if not _includes_any(candidate.tables, excluded))

    def depth(self, levels: Levels, excluded: Collection[int] = ()) -> int:
        """Return the depth of level 0, which is the largest number of runs that overlap in one guard interval.

        Only consecutive runs are counted. A run that has a table from ``excluded`` in the interval resets the count.
        """
        depths = [0] * (len(levels.guards) + 1)
        deepest = 0
        for run in levels.level(0):
            blocked: dict[int, bool] = {}
            for table in run.tables:
                for interval in _guard_intervals(levels.guards, table):
                    blocked[interval] = blocked.get(interval, False) or table.number in excluded
            for interval, is_excluded in blocked.items():
                depths[interval] = 0 if is_excluded else depths[interval] + 1
                deepest = max(deepest, depths[interval])
        return deepest

    def _scores(self, levels: Levels) -> list[tuple[float, int]]:
        scores = [(self.depth(levels) / self.options.level0_runs, 0)]
        target: float = self.options.level1_bytes
        for level in range(1, LEVELS - 1):
            runs = levels.level(level)
            scores.append(((runs[0].size_bytes if runs else 0) / target, level))
            target *= self.options.level_ratio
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

    def _level0_candidates(self, levels: Levels, excluded: Collection[int]) -> Iterator[Compaction]:
        """Yield a level 0 compaction for each guard interval, deepest interval first.

        Each compaction includes the overlapping level 1 tables. If an interval has many runs, only the oldest runs are
        taken. Tables in ``excluded`` can block the compaction. In that case, the longest unblocked sequence of runs is
        merged within level 0 instead.
        """
        guards, runs = levels.guards, levels.level(0)
        for depth, _, interval in sorted(self._intervals(levels), reverse=True):
            if not depth:
                return
            chosen = [[table for table in run.tables if interval in _guard_intervals(guards, table)] for run in runs]
            downwards = self._oldest_runs(levels, chosen)
            if not _includes_any(downwards.tables, excluded):
                yield downwards
                continue
            # The output replaces tables of the newest run, so it must not overlap any table that stays in these runs.
            while (wider := _overlapping(runs, chosen)) != chosen:
                chosen = wider
            inputs_by_run = [(run.number, tables) for run, tables in zip(runs, chosen, strict=True) if tables]
            longest = list[tuple[int, list[Table]]]()
            for is_excluded, consecutive in groupby(inputs_by_run, lambda each: _includes_any(each[1], excluded)):
                longest = longest if is_excluded else max(longest, list(consecutive), key=len)
            if len(longest) > 1 and len(longest) >= self.options.level0_runs:
                inputs = [tables for _, tables in longest]
                yield Compaction(
                    runs=inputs, output_level=0, run=longest[0][0], drops_tombstones=False, is_trivial_move=False
                )

    def _oldest_runs(self, levels: Levels, chosen: list[list[Table]]) -> Compaction:
        """Return a compaction of bounded size for the oldest tables in ``chosen``, which has a list for each run."""
        runs, max_runs = levels.level(0), _MAX_RUNS_FACTOR * self.options.level0_runs

        def starting_with(index: int) -> Compaction:
            return self._compaction(levels, _with_older_tables(runs[index:], chosen[index:]), 1)

        *newer, oldest = [index for index, tables in enumerate(chosen) if tables][-max_runs:]
        smallest = starting_with(oldest)
        # If even one run needs a large compaction, further runs should share that cost.
        limit = min(self.max_bytes, max(_MAX_INPUT_FACTOR * self.options.level1_bytes, 1.5 * smallest.needed_bytes))
        return next((each for each in map(starting_with, newer) if each.needed_bytes <= limit), smallest)

    def _level_candidates(self, levels: Levels, level: int) -> Iterator[Compaction]:
        """Yield a compaction for each table in ``level``, starting after the table that was yielded last."""
        (run,) = levels.level(level)
        begin = bisect_right([table.first_key for table in run.tables], self._cursors[level])
        for table in (*run.tables[begin:], *run.tables[:begin]):
            self._cursors[level] = table.first_key
            yield self._compaction(levels, [[table]], level + 1)

    def _compaction(self, levels: Levels, runs: list[list[Table]], output_level: int) -> Compaction:
        first, last = _bounds([table for run in runs for table in run])
        below = [table for run in levels.level(output_level) for table in run.overlapping(first, last)]
        inputs = [*runs, below] if below else runs
        first, last = _bounds([table for run in inputs for table in run])
        only = inputs[0][0] if len(inputs) == len(inputs[0]) == 1 else None
        return Compaction(
            runs=inputs,
            output_level=output_level,
            drops_tombstones=not _overlaps_deeper_level(levels, output_level, first, last),
            is_trivial_move=only is not None and not only.deleted_ranges and not only.meta.tombstones,
            tombstones=sum(table.meta.tombstones for run in runs for table in run),
        )


def choose_guards(levels: Levels, options: EngineOptions) -> list[bytes]:
    """Return the guards at which new tables in levels 0 and 1 should be split.

    Guards are added so that no interval of level 1 holds much more than ``guard_bytes``. The number of guards is
    limited to four times the number that a full level 1 needs. If there are too many, the guards with the least data in
    their two adjacent intervals are removed first. Such guards remain from key ranges that the workload no longer
    writes to.
    """
    guards = list(levels.guards)
    for run in levels.level(1):
        size = 0
        for table in run.tables:
            if table.first_key in levels.guards:
                size = 0
            if size >= options.guard_bytes:
                guards.append(table.first_key)
                size = 0
            size += table.meta.size_bytes
    guards.sort()
    max_guards = _MAX_GUARDS_FACTOR * max(options.level1_bytes // options.guard_bytes, 1)
    if len(guards) > max_guards:
        sizes = [0] * (len(guards) + 1)
        for run in (*levels.level(0), *levels.level(1)):
            for table in run.tables:
                sizes[bisect_right(guards, table.first_key)] += table.meta.size_bytes
        while len(guards) > max_guards:
            smallest = min(range(len(guards)), key=lambda index: sizes[index] + sizes[index + 1])
            sizes[smallest : smallest + 2] = [sizes[smallest] + sizes[smallest + 1]]
            del guards[smallest]
    return guards


def _with_deleted_ranges(levels: Levels, excluded: Collection[int]) -> Compaction | None:
    """Return a compaction that rewrites one table in level 1 or deeper without its deleted ranges, or None."""
    for run in levels.runs:
        for table in run.tables if run.level else ():
            if table.deleted_ranges and table.number not in excluded:
                older = _overlaps_deeper_level(levels, run.level, table.first_key, table.last_key)
                return Compaction(
                    runs=[[table]], output_level=run.level, drops_tombstones=not older, is_trivial_move=False
                )
    return None


def _worth_compacting(tombstones: int, *tables: Table) -> bool:
    """Return whether moving this many ``tombstones`` down a level justifies rewriting ``tables``."""
    return tombstones * _ENTRIES_PER_TOMBSTONE >= sum(table.meta.entries for table in tables)


def _overlaps_deeper_level(levels: Levels, level: int, first: bytes, last: bytes) -> bool:
    """Return whether a level deeper than ``level`` may contain keys from ``first`` to ``last``."""
    return any(run.level > level and run.overlapping(first, last) for run in levels.runs)


def _guard_intervals(guards: Sequence[bytes], table: Table) -> range:
    """Return the numbers of the guard intervals that the table's key range overlaps."""
    return range(bisect_right(guards, table.first_key), bisect_right(guards, table.last_key) + 1)


def _includes_any(tables: Iterable[Table], excluded: Collection[int]) -> bool:
    return any(table.number in excluded for table in tables)


def _with_older_tables(runs: list[Run], chosen: list[list[Table]]) -> list[list[Table]]:
    """Add the older tables that overlap the chosen ones, because a key's older versions must leave level 0 first.

    Such tables exist because a table that was written before the guards changed can span several intervals.
    """
    inputs: list[list[Table]] = []
    first, last = _bounds(chosen[0])
    for run, tables in zip(runs, chosen, strict=True):
        if required := [*tables, *run.overlapping(first, last)]:
            low, high = _bounds(required)
            first, last = min(first, low), max(last, high)
            inputs.append(run.overlapping(first, last))
    return inputs


def _overlapping(runs: list[Run], chosen: list[list[Table]]) -> list[list[Table]]:
    first, last = _bounds([table for run in chosen for table in run])
    return [run.overlapping(first, last) for run in runs]


def _bounds(tables: list[Table]) -> tuple[bytes, bytes]:
    return min(table.first_key for table in tables), max(table.last_key for table in tables)
