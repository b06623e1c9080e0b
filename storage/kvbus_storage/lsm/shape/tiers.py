"""The limits of tiered compaction, which spends disk space to rewrite large records less often. It performs no I/O.

Levelled compaction rewrites a record about ten times, which takes most of the engine's time if the records are large.
In a tiered keyspace, level 0 therefore collects much more data, and passes it straight to a deep level, the *base*::

    level 0   fresh runs    ─ ─ ─   ─ ─ ─   ─ ─ ─    Each flush adds one. Up to eight become one merged run.
              merged runs   ━━━━━   ━━━━━            The interval with the most goes into its base.
                            ━━━━━
    base                    █████ │ █████ │ █████
                                guard   guard

A record is thus written by its flush, by one merge within level 0, and a little more than once by merges into the base.
The intervals take turns, so level 0 holds only half of what each interval has when its turn comes. Merging all at once
would need twice the space for the same gain, and would stall the flushes.

Sizes are uncompressed, as those of memtables are.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate

from kvbus_storage.lsm.levels import LEVELS, Levels
from kvbus_storage.lsm.throttling import SLOWDOWN_DEPTH_FACTOR
from kvbus_storage.options import EngineOptions
from kvbus_storage.table.table import Table

ROOM_FACTOR = 6
"""The disk space that tiers need for their compactions, as a multiple of ``level1_bytes``."""
_INTERVAL_FACTOR = 2
"""An interval's limit in level 0, and again in its base, as a multiple of ``level1_bytes``. It bounds a compaction."""
_LEVEL0_SHARE = 0.45
"""The limit of level 0 as a share of the bases. This much more disk space may hold overwritten records."""
_LEVEL0_MEMTABLES = 36
"""The limit of level 0 above large bases. With more, all intervals would become too deep at the same time."""
_FRESH_FACTOR = 2
"""The number of fresh runs that are merged, as a multiple of ``level0_runs``."""
_TINY_SHARE = 1 / 64
"""The newest runs are merged among themselves if they are at most this share of the merge that they would cause."""
_FIRST_BASE, _BASE_RATIO = 2, 4
"""If a store is too large for its last level to be the base, the base holds up to a quarter of the data below it."""


@dataclass(slots=True)
class Interval:
    """A guard interval of a tiered keyspace.

    Attributes:
        runs: Its tables in each run of level 0, newest run first. A list is empty if the run has none.
        deeper: The tables that start in it, for each level from 1 on that has any.
        sizes: The size of the tables that start in it, for each level.
        depth: The number of its runs.
        fresh_runs: The number of its runs that are newer than any merged run.
        base: The level into which its runs are merged. It is the deepest one for which that merge is small enough.
    """

    runs: list[list[Table]]
    deeper: dict[int, list[Table]] = field(default_factory=dict[int, list[Table]])
    sizes: list[int] = field(default_factory=lambda: [0] * LEVELS)
    depth: int = 0
    fresh_runs: int = 0
    base: int = _FIRST_BASE

    @property
    def base_bytes(self) -> int:
        """The size of the base and of the levels between it and level 0."""
        return sum(self.sizes[1 : self.base + 1])

    @property
    def level0_share(self) -> float:
        """The data that a merge into the base would move, for each byte that it would rewrite."""
        return self.sizes[0] / max(self.base_bytes, 1)

    def tiny_runs(self, among: int) -> int:
        """Return how many of the newest runs are together a negligible part of the newest ``among`` runs."""
        sizes = [sum(table.meta.data_bytes for table in tables) for tables in self.runs if tables][:among]
        limit = _TINY_SHARE * sum(sizes)
        return sum(total <= limit for total in accumulate(sizes))


@dataclass(frozen=True, slots=True)
class Merge:
    """A due merge of an interval's ``newest_runs`` within level 0, or of all its runs into the base if that is None."""

    interval: Interval
    newest_runs: int | None = None


class Tiers:
    """The state of the intervals with the given ``numbers``. ``intervals`` has them by number."""

    def __init__(self, levels: Levels, options: EngineOptions, numbers: Sequence[int]) -> None:
        self._options, self._guards = options, levels.guards
        self._max_bytes = _INTERVAL_FACTOR * options.level1_bytes
        level0 = levels.level(0)
        self.intervals = {number: Interval([[] for _ in level0]) for number in numbers}
        for position, run in enumerate(levels.runs if numbers else ()):
            for table in run.tables:
                self._add(table, run.level, position)
        for interval in self.intervals.values():
            # A flush numbers its run after its tables, whereas a merge reuses the number of an older run.
            is_fresh = [
                tables[0].number < run.number for run, tables in zip(level0, interval.runs, strict=True) if tables
            ]
            interval.depth, interval.fresh_runs = len(is_fresh), [*is_fresh, False].index(False)
            fitting = [level for level in interval.deeper if sum(interval.sizes[1 : level + 1]) <= self._max_bytes]
            interval.base = max([_FIRST_BASE, *fitting])

    def contains(self, table: Table) -> bool:
        """Return whether a table starts in one of the intervals."""
        return bisect_right(self._guards, table.first_key) in self.intervals

    def due_merges(self) -> list[Merge]:
        """Return the merges that are due, most urgent first.

        Merges for a full level 0 come first, which bounds its size. If the worker cannot keep up, the depth grows
        instead, and the throttle reacts to that.
        """
        intervals = [interval for interval in self.intervals.values() if interval.depth]
        base_bytes = sum(interval.base_bytes for interval in self.intervals.values())
        limit = min(_LEVEL0_SHARE * base_bytes, _LEVEL0_MEMTABLES * self._options.memtable_bytes)
        is_full = sum(interval.sizes[0] for interval in intervals) > limit
        by_share = sorted(intervals, key=lambda interval: -interval.level0_share)
        by_depth = sorted(intervals, key=lambda interval: -interval.depth)
        return [
            *(Merge(interval) for interval in by_share if is_full or interval.sizes[0] > self._max_bytes),
            *(merge for interval in by_depth if (merge := self._merge_for_depth(interval))),
        ]

    def oversized_bases(self) -> list[tuple[float, int, list[Table]]]:
        """Return ``(score, level, tables)`` for each base that is too large. Its highest tables should move down."""
        oversized: list[tuple[float, int, list[Table]]] = []
        for interval in self.intervals.values():
            below_bytes = sum(interval.sizes[interval.base + 1 :])
            limit = min(self._max_bytes, below_bytes / _BASE_RATIO) if below_bytes else self._max_bytes
            if interval.base_bytes > limit:
                level = min(interval.deeper)
                oversized.append((interval.base_bytes / limit, level, interval.deeper[level]))
        return oversized

    def _merge_for_depth(self, interval: Interval) -> Merge | None:
        level0_runs = self._options.level0_runs
        is_deep = backlog_of(interval.depth, level0_runs) >= level0_runs
        if interval.fresh_runs >= (max(level0_runs, 2) if is_deep else _FRESH_FACTOR * level0_runs):
            count = interval.fresh_runs
        elif not is_deep:
            return None
        elif interval.level0_share >= _LEVEL0_SHARE:
            return Merge(interval)
        else:
            # Frequent flushes for other keyspaces leave many small runs, which do not justify a rewrite of the base.
            count = interval.depth
        if (tiny_runs := interval.tiny_runs(count)) > 1:
            return Merge(interval, tiny_runs)
        # A single tiny run waits for the next flush, unless that would slow the writers down.
        return None if tiny_runs and not is_deep else Merge(interval, count)

    def _add(self, table: Table, level: int, position: int) -> None:
        first = bisect_right(self._guards, table.first_key)
        if interval := self.intervals.get(first):
            interval.sizes[level] += table.meta.data_bytes
            if level:
                interval.deeper.setdefault(level, []).append(table)
        if not level:
            # A table that is older than a guard can span several intervals.
            for number in range(first, bisect_right(self._guards, table.last_key) + 1):
                if interval := self.intervals.get(number):
                    interval.runs[position].append(table)


def backlog_of(depth: int, level0_runs: int) -> int:
    """Return the depth at which a levelled interval would be as far behind as a tiered one is at ``depth``.

    A tiered interval may use three quarters of the depth at which writers are slowed down. The result catches up with
    ``depth`` in the last quarter, so that threshold is the same for both.
    """
    free_depth = (SLOWDOWN_DEPTH_FACTOR - 1) * level0_runs
    return min(depth, SLOWDOWN_DEPTH_FACTOR * max(depth - free_depth, 0))
