"""The compaction picker. This module performs no I/O.

The picker chooses either a bounded part of the level that is furthest above its target size, or tables with many
tombstones.

A *run* is a sorted sequence of tables that do not overlap. Level 0 is scored by its *depth*, which is the number of
runs that overlap in one interval between two guards (:mod:`.shape.guards`). A compaction from level 0 takes one
interval. In a *levelled* interval, it merges the oldest runs into level 1. The intervals of large records are *tiered*,
and have the limits of :mod:`.shape.tiers` instead. They too are levelled while the disk is short of space or a table is
corrupt, because levelled compactions are smaller and can avoid a table.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from math import inf

from kvbus_storage.lsm.levels import LEVELS, Levels, Run
from kvbus_storage.lsm.older_keys import OlderKeys
from kvbus_storage.lsm.shape.guards import tiered_intervals
from kvbus_storage.lsm.shape.tiers import ROOM_FACTOR, Interval, Merge, Tiers, backlog_of
from kvbus_storage.options import EngineOptions
from kvbus_storage.table.table import Table

_ENTRIES_PER_TOMBSTONE, _TIERED_ENTRIES_PER_TOMBSTONE = 16, 4
"""The maximum number of entries that a compaction may rewrite for each tombstone that it moves down a level.

The value roughly matches the write amplification of an ordinary write at that level. As a result, up to about 1/16 of a
level may be garbage, or a quarter of a tiered interval.
"""
SMALL_RECORD_BYTES = 512
"""The most that a tombstone is assumed to free, because the keys of locks and markers often lie among large records.

The space of larger records is freed by :mod:`.reclamation`, which measures it.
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
    ``newer_runs`` are not rewritten, but the output omits the keys that they contain. ``run`` is the number of the
    output's run in level 0. ``is_tiered`` is true for the merges of a tiered interval. The output also omits
    the tombstones that ``older_keys`` lacks.
    """

    runs: list[list[Table]]
    output_level: int
    drops_tombstones: bool = False
    is_trivial_move: bool = False
    run: int = 0
    tombstones: int = 0
    newer_runs: Sequence[Sequence[Table]] = ()
    is_tiered: bool = False
    older_keys: OlderKeys | None = None

    @property
    def tables(self) -> list[Table]:
        return [table for run in self.runs for table in run]

    @property
    def needed_bytes(self) -> int:
        """The free space that the output needs if the inputs hold no garbage."""
        return 0 if self.is_trivial_move else sum(table.meta.size_bytes for table in self.tables)


_Scored = tuple[float, Iterator[Compaction]]
"""The multiple by which a part of the tree exceeds its limit, and the compactions that would relieve it."""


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

    def depth(self, levels: Levels) -> int:
        """Return the depth of level 0, which is the largest number of runs that overlap in one guard interval."""
        return max(_depths(levels, ()))

    def backlog(self, levels: Levels, excluded: Collection[int] = ()) -> int:
        """Return the depth that the throttle reacts to. It omits the runs that tiers keep on purpose."""
        depths = _depths(levels, excluded)
        for interval in self._tiered_intervals(levels, excluded):
            depths[interval] = backlog_of(depths[interval], self.options.level0_runs)
        return max(depths)

    def _tiered_intervals(self, levels: Levels, excluded: Collection[int]) -> list[int]:
        is_corrupt = bool(excluded) and _includes_any(levels.tables(), excluded)
        has_room = self.max_bytes >= ROOM_FACTOR * self.options.level1_bytes
        return tiered_intervals(levels.guards) if has_room and not is_corrupt else []

    def _due(self, levels: Levels, excluded: Collection[int], manual: ManualCompaction | None) -> Iterator[Compaction]:
        tiers = Tiers(levels, self.options, self._tiered_intervals(levels, excluded))
        scored = [*self._due_levels(levels, tiers, excluded), *self._due_tiers(levels, tiers, manual)]
        for _, candidates in sorted(scored, key=lambda each: -each[0]):
            yield from candidates
        if manual is not None:
            yield from self._manual_candidates(levels, tiers, manual, excluded)
        yield from self._with_many_tombstones(levels, tiers, excluded)
        if rewrite := _with_deleted_ranges(levels, excluded):
            yield rewrite

    def _due_levels(self, levels: Levels, tiers: Tiers, excluded: Collection[int]) -> Iterator[_Scored]:
        """Yield the levels that exceed their limits, deepest first. Tiered intervals count only from level 3 on."""
        options, limits = self.options, _DEFERRED_SCORES if self.expects_tombstones else {}
        for run in reversed(levels.runs):
            if 0 < run.level < LEVELS - 1:
                tables = [table for table in run.tables if run.level > 2 or not tiers.contains(table)]
                target_bytes = options.level1_bytes * options.level_ratio ** (run.level - 1)
                if (score := sum(table.meta.size_bytes for table in tables) / target_bytes) >= limits.get(run.level, 1):
                    yield score, self._level_candidates(levels, run.level, tables, excluded)
        depth = max(depth for interval, depth in enumerate(_depths(levels, ())) if interval not in tiers.intervals)
        if (score := depth / options.level0_runs) >= limits.get(0, 1):
            yield score, self._levelled_candidates(levels, tiers, excluded)

    def _due_tiers(self, levels: Levels, tiers: Tiers, manual: ManualCompaction | None) -> Iterator[_Scored]:
        for score, level, tables in tiers.oversized_bases():
            yield score, self._level_candidates(levels, level, tables, ())
        if merges := tiers.due_merges():
            level0_runs = self.options.level0_runs
            backlog = backlog_of(max(interval.depth for interval in tiers.intervals.values()), level0_runs)
            yield max(backlog / level0_runs, 1), (self._merge(levels, merge, manual) for merge in merges)

    def _manual_candidates(
        self, levels: Levels, tiers: Tiers, manual: ManualCompaction, excluded: Collection[int]
    ) -> Iterator[Compaction]:
        populated = sorted({run.level for run in levels.runs})
        for level in populated:
            if (level == 0 or level < populated[-1]) and (pending := manual.tables(levels, level)):
                if level == 0:
                    candidates = self._level0_candidates(levels, tiers, excluded)
                else:
                    candidates = self._level_candidates(levels, level, levels.level(level)[0].tables, excluded)
                yield from (each for each in candidates if _includes_any(each.tables, pending))

    def _with_many_tombstones(self, levels: Levels, tiers: Tiers, excluded: Collection[int]) -> Iterator[Compaction]:
        """Yield compactions that move tombstones down a level, where tombstones are a large enough share of the input.

        These compactions cannot go on for ever. A tombstone moves at most once per level, and is dropped when no older
        data is below it.
        """
        for level in range(1 if self.expects_tombstones else 0, LEVELS - 1):
            tables = [
                table
                for run in levels.level(level)
                for table in run.tables
                if _worth_compacting(table.meta.tombstones, [table])
            ]
            if tables:
                below = (self._compaction(levels, [[table]], level + 1) for table in tables)
                for each in below if level else self._level0_candidates(levels, tiers, excluded):
                    is_worth = _worth_compacting(each.tombstones, each.tables, is_tiered=each.is_tiered)
                    if is_worth and not _includes_any(each.tables, excluded):
                        yield each

    def _level0_candidates(self, levels: Levels, tiers: Tiers, excluded: Collection[int]) -> Iterator[Compaction]:
        """Yield a compaction for each guard interval that has tables in level 0, whether or not it is due."""
        yield from self._levelled_candidates(levels, tiers, excluded)
        yield from (self._into_base(levels, interval) for interval in tiers.intervals.values() if interval.depth)

    def _levelled_candidates(self, levels: Levels, tiers: Tiers, excluded: Collection[int]) -> Iterator[Compaction]:
        """Yield a level 0 compaction for each levelled interval, deepest interval first.

        Each compaction includes the overlapping level 1 tables. If an interval has many runs, only the oldest runs are
        taken. Tables in ``excluded`` can block the compaction. In that case, the longest unblocked sequence of runs is
        merged within level 0 instead.
        """
        guards, runs = levels.guards, levels.level(0)
        for depth, _, interval in sorted(_intervals(levels), reverse=True):
            if not depth or interval in tiers.intervals:
                continue
            chosen = [[table for table in run.tables if interval in _guard_intervals(guards, table)] for run in runs]
            downwards = self._oldest_runs(levels, chosen)
            if not _includes_any(downwards.tables, excluded):
                yield downwards
                continue
            chosen = _with_overlapping_tables(runs, chosen)
            inputs_by_run = [(run.number, tables) for run, tables in zip(runs, chosen, strict=True) if tables]
            longest = list[tuple[int, list[Table]]]()
            for is_excluded, consecutive in groupby(inputs_by_run, lambda each: _includes_any(each[1], excluded)):
                longest = longest if is_excluded else max(longest, list(consecutive), key=len)
            if len(longest) > 1 and len(longest) >= self.options.level0_runs:
                inputs = [tables for _, tables in longest]
                yield Compaction(runs=inputs, output_level=0, run=longest[0][0])

    def _merge(self, levels: Levels, merge: Merge, manual: ManualCompaction | None) -> Compaction:
        if merge.newest_runs is not None:
            within = _within_level0(levels, merge.interval, merge.newest_runs)
            # A manual compaction would lose track of its tables if they were replaced within level 0.
            is_awaited = manual is not None and _includes_any(within.tables, manual.tables(levels, 0))
            if within.needed_bytes <= self.max_bytes and not is_awaited:
                return within
        return self._into_base(levels, merge.interval)

    def _into_base(self, levels: Levels, interval: Interval) -> Compaction:
        """Return the merge of an interval's runs into its base, or a levelled compaction if the merge does not fit."""
        newest = next(position for position, tables in enumerate(interval.runs) if tables)
        inputs = _with_older_tables(levels.level(0)[newest:], interval.runs[newest:])
        # A record must not pass an older version of its key, so the levels on the way take part.
        for level in range(1, interval.base):
            inputs = self._compaction(levels, inputs, level).runs
        merge = replace(self._compaction(levels, inputs, interval.base), is_tiered=True)
        return merge if merge.needed_bytes <= self.max_bytes else self._oldest_runs(levels, interval.runs)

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

    def _level_candidates(
        self, levels: Levels, level: int, tables: list[Table], excluded: Collection[int]
    ) -> Iterator[Compaction]:
        """Yield a compaction for each of these tables of ``level``, starting after the table that was yielded last."""
        begin = bisect_right([table.first_key for table in tables], self._cursors[level])
        for table in (*tables[begin:], *tables[:begin]):
            self._cursors[level] = table.first_key
            candidate = self._compaction(levels, [[table]], level + 1)
            if not _includes_any(candidate.tables, excluded):
                yield candidate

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


def _depths(levels: Levels, excluded: Collection[int]) -> list[int]:
    """Return the largest number of consecutive level 0 runs in each guard interval.

    A run that has a table from ``excluded`` in the interval resets the count.
    """
    depths = [0] * (len(levels.guards) + 1)
    deepest = depths.copy()
    for run in levels.level(0):
        blocked: dict[int, bool] = {}
        for table in run.tables:
            for interval in _guard_intervals(levels.guards, table):
                blocked[interval] = blocked.get(interval, False) or table.number in excluded
        for interval, is_excluded in blocked.items():
            depths[interval] = 0 if is_excluded else depths[interval] + 1
            deepest[interval] = max(deepest[interval], depths[interval])
    return deepest


def _intervals(levels: Levels) -> list[tuple[int, int, int]]:
    """Return ``(depth, bytes, interval number)`` for each guard interval of level 0."""
    sizes = [0] * (len(levels.guards) + 1)
    for run in levels.level(0):
        for table in run.tables:
            for interval in _guard_intervals(levels.guards, table):
                sizes[interval] += table.meta.size_bytes
    return list(zip(_depths(levels, ()), sizes, range(len(sizes)), strict=True))


def _within_level0(levels: Levels, interval: Interval, newest_runs: int) -> Compaction:
    """Return the merge of an interval's newest runs into one run of level 0."""
    runs = levels.level(0)
    end = [position for position, tables in enumerate(interval.runs) if tables][newest_runs - 1] + 1
    inputs = [tables for tables in _with_overlapping_tables(runs[:end], interval.runs[:end]) if tables]
    first, last = _bounds([table for tables in inputs for table in tables])
    # The output takes the lowest number above its older data. The intervals thus share runs, which keeps them few.
    older = next((run.number for run in runs[end:] if run.overlapping(first, last)), 0)
    return Compaction(runs=inputs, output_level=0, run=older + 1, is_tiered=True)


def _with_deleted_ranges(levels: Levels, excluded: Collection[int]) -> Compaction | None:
    """Return a compaction that rewrites one table in level 1 or deeper without its deleted ranges, or None."""
    for run in levels.runs:
        for table in run.tables if run.level else ():
            if table.deleted_ranges and table.number not in excluded:
                older = _overlaps_deeper_level(levels, run.level, table.first_key, table.last_key)
                return Compaction(runs=[[table]], output_level=run.level, drops_tombstones=not older)
    return None


def _worth_compacting(tombstones: int, tables: list[Table], *, is_tiered: bool = False) -> bool:
    """Return whether moving this many ``tombstones`` down a level justifies rewriting ``tables``."""
    max_entries = tombstones * (_TIERED_ENTRIES_PER_TOMBSTONE if is_tiered else _ENTRIES_PER_TOMBSTONE)
    if sum(table.meta.entries for table in tables) > max_entries:
        return False
    return sum(table.meta.data_bytes for table in tables) <= max_entries * SMALL_RECORD_BYTES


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


def _with_overlapping_tables(runs: list[Run], chosen: list[list[Table]]) -> list[list[Table]]:
    """Widen the inputs of a merge within level 0 until its output overlaps no table that stays in these runs."""
    while True:
        first, last = _bounds([table for tables in chosen for table in tables])
        wider = [run.overlapping(first, last) for run in runs]
        if wider == chosen:
            return chosen
        chosen = wider


def _bounds(tables: list[Table]) -> tuple[bytes, bytes]:
    return min(table.first_key for table in tables), max(table.last_key for table in tables)
