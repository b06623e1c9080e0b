"""The choice of guards, which are the keys at which tables are split. This module performs no I/O.

Keys are hashed, so every flush overlaps all of the next level, and one compaction would rewrite that whole level while
flushes wait. The levels are therefore cut at the same keys, and a compaction takes one *interval* between two guards.

A keyspace with many large records is *tiered* (see :mod:`.tiers`). It gets a guard at each of its ends, so that no
table mixes its records with small ones. These two guards are the only record of that decision.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Sequence
from itertools import accumulate

from kvbus_storage.lsm.levels import Levels
from kvbus_storage.options import EngineOptions
from kvbus_storage.table.table import Table

_MAX_GUARDS_FACTOR = 4
_PREFIX_BYTES, _AFTER_PARTITIONS = 4, b"\xff\xff\xff"
"""A keyspace's keys start with its number, which is their *prefix*, and continue with the partition."""
_MIN_TIERED_FACTOR = 2
"""The size from which a keyspace is tiered, as a multiple of ``level1_bytes``. Levels rewrite less data only rarely."""
_MAX_TIERED_KEYSPACES = 8
"""Each interval adds a file to every flush, so only the largest keyspaces are tiered."""
_MIN_INTERVALS, _MAX_INTERVALS = 12, 32
"""The number of intervals that the tiered keyspaces aim for. Within these limits, each holds ``level1_bytes``."""
_SPLIT_FACTOR = 1.5


def choose_guards(levels: Levels, options: EngineOptions) -> list[bytes]:
    """Return the guards for new tables. Existing guards stay if possible, because older tables were split at them."""
    prefixes = _large_keyspaces(levels, options)
    return sorted({*_levelled_guards(levels, options, prefixes), *_tiered_guards(levels, options, prefixes)})


def tiered_intervals(guards: Sequence[bytes]) -> list[int]:
    """Return the numbers of the intervals in tiered keyspaces. Interval ``n`` ends at ``guards[n]``."""
    return [
        interval
        for prefix in _tiered_keyspaces(guards)
        for interval in range(guards.index(prefix) + 1, guards.index(prefix + _AFTER_PARTITIONS) + 1)
    ]


def guards_in(level: int, guards: Sequence[bytes]) -> Sequence[bytes]:
    """Return the guards at which new tables in ``level`` are split. Below level 1, only tiered keyspaces have any."""
    if level < 2:
        return guards
    prefixes = _tiered_keyspaces(guards)
    return [guard for guard in guards if guard[:_PREFIX_BYTES] in prefixes]


def _tiered_keyspaces(guards: Sequence[bytes]) -> list[bytes]:
    return [guard for guard in guards if len(guard) == _PREFIX_BYTES and guard + _AFTER_PARTITIONS in guards]


def _large_keyspaces(levels: Levels, options: EngineOptions) -> list[bytes]:
    """Return the prefixes of the keyspaces that should be tiered, judging by the tables that hold no other keyspace."""
    sizes, records = Counter[bytes](), Counter[bytes]()
    for table in levels.tables():
        prefix = table.first_key[:_PREFIX_BYTES]
        if len(prefix) == _PREFIX_BYTES and table.last_key.startswith(prefix):
            sizes[prefix] += table.meta.data_bytes
            records[prefix] += table.meta.entries - table.meta.tombstones
    tiered = _tiered_keyspaces(levels.guards)
    # A tiered keyspace counts double, so that one near a threshold does not change its shape again and again.
    sizes.update({prefix: sizes[prefix] for prefix in tiered})
    return [
        prefix
        for prefix, size in sizes.most_common()
        if size >= max(_MIN_TIERED_FACTOR * options.level1_bytes, records[prefix] * options.large_record_bytes)
    ][:_MAX_TIERED_KEYSPACES]


def _levelled_guards(levels: Levels, options: EngineOptions, tiered: Collection[bytes]) -> list[bytes]:
    """Return the guards outside the ``tiered`` keyspaces.

    Guards are added so that no interval of level 1 holds much more than ``guard_bytes``. The number of guards is
    limited to four times the number that a full level 1 needs. If there are too many, the guards with the least data in
    their two adjacent intervals are removed first. Such guards remain from key ranges that the workload no longer
    writes to.
    """

    def tables_in(level: int) -> list[Table]:
        tables = (table for run in levels.level(level) for table in run.tables)
        return [table for table in tables if table.first_key[:_PREFIX_BYTES] not in tiered]

    former_ends = [end for prefix in _tiered_keyspaces(levels.guards) for end in (prefix, prefix + _AFTER_PARTITIONS)]
    guards = [guard for guard in levels.guards if guard[:_PREFIX_BYTES] not in tiered and guard not in former_ends]
    size = 0
    for table in tables_in(1):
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
        for table in (*tables_in(0), *tables_in(1)):
            sizes[bisect_right(guards, table.first_key)] += table.meta.size_bytes
        while len(guards) > max_guards:
            smallest = min(range(len(guards)), key=lambda index: sizes[index] + sizes[index + 1])
            sizes[smallest : smallest + 2] = [sizes[smallest] + sizes[smallest + 1]]
            del guards[smallest]
    return guards


def _tiered_guards(levels: Levels, options: EngineOptions, tiered: Sequence[bytes]) -> list[bytes]:
    """Return guards that enclose the ``tiered`` keyspaces and divide their data below level 0 evenly."""
    if not tiered:
        return []
    tables: dict[bytes, list[Table]] = {prefix: [] for prefix in tiered}
    for table in (table for run in levels.runs if run.level for table in run.tables):
        if (prefix := table.first_key[:_PREFIX_BYTES]) in tables:
            tables[prefix].append(table)
    total = sum(table.meta.data_bytes for each in tables.values() for table in each)
    target = max(min(total / _MIN_INTERVALS, options.level1_bytes), total / _MAX_INTERVALS, options.guard_bytes)
    guards: list[bytes] = []
    for prefix in tiered:
        end = prefix + _AFTER_PARTITIONS
        starts = [prefix, *(guard for guard in levels.guards if prefix < guard < end)]
        guards += [*_rebalanced(starts, tables[prefix], target), end]
    return guards


def _rebalanced(starts: list[bytes], tables: list[Table], target_bytes: float) -> list[bytes]:
    """Return the new starts of adjacent intervals. Small neighbours are joined, and large intervals are split."""
    intervals: list[list[Table]] = [[] for _ in starts]
    for table in sorted(tables, key=lambda table: table.first_key):
        intervals[bisect_right(starts, table.first_key) - 1].append(table)
    guards: list[bytes] = []
    previous_bytes = 0
    for start, interval in zip(starts, intervals, strict=True):
        size = sum(table.meta.data_bytes for table in interval)
        if guards and previous_bytes + size < target_bytes:
            previous_bytes += size
            continue
        guards.append(start)
        previous_bytes = size
        if size > _SPLIT_FACTOR * target_bytes:
            # The halves together exceed the target, so they are not joined again. The next call may split them further.
            ends = list(accumulate(table.meta.data_bytes for table in interval))
            guards += [table.first_key for table in interval[max(bisect_right(ends, size / 2), 1) :][:1]]
    return guards
