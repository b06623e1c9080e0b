"""Reclamation of disk space, which rewrites single tables without their overwritten and deleted records.

An ordinary compaction needs free space for all its inputs, and it does not know which of them hold garbage. A rewrite
needs space only for the live records of one table, whatever the shape of the tree is.

A disk with room needs rewrites too. The picker sees only the sizes of levels and the number of tombstones, so it would
never free large records that have been deleted or replaced with smaller ones. Those are freed even under writes. Other
garbage waits for a pause in the writes, because the entries that hide it fill their level and cause a compaction.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import accumulate
from math import inf

from kvbus.errors import CorruptionError
from kvbus_storage.lsm.compaction_picker import SMALL_RECORD_BYTES, Compaction
from kvbus_storage.lsm.garbage_samples import KEYS_PER_BLOCK, GarbageSamples
from kvbus_storage.lsm.levels import Levels, Run
from kvbus_storage.lsm.memtables import Memtables
from kvbus_storage.options import EngineOptions
from kvbus_storage.table.bloom import hash_key
from kvbus_storage.table.table import Table
from kvbus_storage.tombstone import TOMBSTONE

_ESTIMATE_BLOCKS = 128
_MIN_GARBAGE_SHARE, _MAX_GARBAGE_SHARE = 1 / 32, 1 / 4
"""The share of garbage from which a table is rewritten. It falls from the maximum as the disk nears its reserve."""
_BUSY_GARBAGE_SHARE, _BUSY_PASS_SECONDS = 3 / 4, 600.0
"""Under writes, compactions soon reach most garbage, so passes are rare and rewrite only nearly dead tables."""
_SHRUNKEN_GARBAGE_SHARE = 1 / 3
"""The share of garbage at which a key range takes 1.5 times the size of its data, which is as much as tiers allow."""
_SHRUNKEN_SIZE_SHARE = 2 / 3
"""Newer entries that have at least this share of the old size fill their level fast enough to cause a compaction."""
_IDLE_SECONDS = 30.0
_NEGLIGIBLE_PARTS = 32
"""This part of a full table is too small to be worth a rewrite, or to count as write activity."""
_POLL_BYTES, _ROUTINE_POLL_BYTES = 1 << 20, 128 << 10
"""A poll ends when it has sampled this much data, because it reads in the event loop."""
_BUSY_BYTES_PER_SECOND = 1 << 20
"""The rate at which the search for shrunken records may read in vain. It runs after every flush."""


def min_garbage_share(room_share: float) -> float:
    """Return the share that justifies a rewrite, given the room above the disk reserve as a share of the reserve."""
    return max(_MIN_GARBAGE_SHARE, _MAX_GARBAGE_SHARE * min(room_share, 1))


class Reclaimer:
    """Finds tables with garbage by sampling their keys. A *pass* examines each table once.

    With ``only_shrinkage``, it looks only for large records that have been deleted or replaced with smaller ones. The
    garbage is then a share of the table and the newer data in its key range, because much newer data soon causes a
    compaction.

    Attributes:
        is_freeing: Whether the current pass, or else the last one, has found a rewrite that fits.
    """

    def __init__(self, samples: GarbageSamples, poll_bytes: int = _POLL_BYTES, *, only_shrinkage: bool = False) -> None:
        self._samples, self._poll_bytes, self._only_shrinkage = samples, poll_bytes, only_shrinkage
        # The numbers of the tables that the current pass has yet to examine, with the next one last.
        self._pending: list[int] = []
        self._is_pass_due = True
        self.is_freeing = self._has_found = False

    @property
    def is_in_pass(self) -> bool:
        """Whether the current pass has tables left to examine."""
        return bool(self._pending)

    def request_pass(self) -> None:
        """Examine all tables again after the current pass, because they may have more garbage now."""
        self._is_pass_due = True

    def pick(
        self, levels: Levels, excluded: Collection[int], max_bytes: float, min_share: float, min_bytes: int = 0
    ) -> Compaction | None:
        """Continue the pass. Return a rewrite whose output should fit into ``max_bytes``, if one is found.

        The table must have at least ``min_bytes`` of data, of which at least ``min_share`` is garbage.
        """
        if not self._pending:
            self.is_freeing, self._has_found = self._has_found, False
            if self._is_pass_due:
                self._pending = [table.number for table in levels.tables() if table.meta.data_bytes >= min_bytes]
                self._is_pass_due = False
                self._samples.forget_removed(levels)
        if not self._pending:
            return None
        positions = {table.number: (at, table) for at, run in enumerate(levels.runs) for table in run.tables}
        limit_bytes = self._samples.read_bytes + self._poll_bytes
        while self._pending and self._samples.read_bytes < limit_bytes:
            number = self._pending.pop()
            if number in excluded or number not in positions:
                continue
            at, table = positions[number]
            if not (size_bytes := self._samples.size_bytes(table)):
                continue
            newer = _overlapping(levels.runs[:at], table, excluded)
            older = self._samples.older_keys(table, levels.runs[at + 1 :])
            if not (_may_have_shrunk(table, newer) if self._only_shrinkage else newer or table.deleted_ranges or older):
                continue
            needed_share = min_share * (1 + _bytes_above(table, newer) / size_bytes if self._only_shrinkage else 1)
            if needed_share > 1:
                continue
            try:
                garbage_share = self._samples.garbage_share(table, newer, older)
            except CorruptionError:
                # The rewrite reads the same block, and reports the corrupt table.
                garbage_share = needed_share
            if garbage_share < needed_share:
                continue
            # Another pass retries a rewrite that does not fit yet, or that fails.
            self._is_pass_due = True
            if table.meta.size_bytes - garbage_share * size_bytes <= max_bytes:
                self.is_freeing = self._has_found = True
                return Compaction(
                    runs=[[table]],
                    output_level=levels.runs[at].level,
                    run=levels.runs[at].number,
                    drops_tombstones=not _overlapping(levels.runs[at + 1 :], table, ()),
                    newer_runs=[run.tables for run in newer],
                    older_keys=older,
                )
        return None


class RoutineReclaimer:
    """Finds tables with much garbage while the disk has room. It is more thorough when the writes have paused."""

    def __init__(self, samples: GarbageSamples, clock: Callable[[], float]) -> None:
        self._samples, self._clock = samples, clock
        self._reclaimer = Reclaimer(samples, _ROUTINE_POLL_BYTES)
        self._shrinkage_reclaimer = Reclaimer(samples, _ROUTINE_POLL_BYTES, only_shrinkage=True)
        self._shrinkage_poll_at = -inf
        self._written_bytes = 0
        self._written_at = self._busy_pass_at = clock()

    def request_pass(self) -> None:
        """Examine all tables again, because they may have more garbage now."""
        self._reclaimer.request_pass()
        self._shrinkage_reclaimer.request_pass()

    def pick(
        self, levels: Levels, excluded: Collection[int], max_bytes: float, options: EngineOptions, written_bytes: int
    ) -> Compaction | None:
        """Return a rewrite, if one is found. ``written_bytes`` is a figure that changes by the size of each write."""
        now, negligible_bytes = self._clock(), options.table_bytes // _NEGLIGIBLE_PARTS
        if abs(written_bytes - self._written_bytes) > negligible_bytes:
            self._written_bytes, self._written_at = written_bytes, now
        is_idle = now >= self._written_at + _IDLE_SECONDS
        if not is_idle:
            # A pass under writes does not replace the thorough one.
            self._reclaimer.request_pass()
            if rewrite := self._pick_shrunken(now, levels, excluded, max_bytes, negligible_bytes):
                return rewrite
            if not self._reclaimer.is_in_pass and now < self._busy_pass_at + _BUSY_PASS_SECONDS:
                return None
            self._busy_pass_at = now
        min_share = _MAX_GARBAGE_SHARE if is_idle else _BUSY_GARBAGE_SHARE
        return self._reclaimer.pick(levels, excluded, max_bytes, min_share, negligible_bytes)

    def _pick_shrunken(
        self, now: float, levels: Levels, excluded: Collection[int], max_bytes: float, min_bytes: int
    ) -> Compaction | None:
        if now < self._shrinkage_poll_at:
            return None
        read_before = self._samples.read_bytes
        rewrite = self._shrinkage_reclaimer.pick(levels, excluded, max_bytes, _SHRUNKEN_GARBAGE_SHARE, min_bytes)
        if rewrite is None:
            self._shrinkage_poll_at = now + (self._samples.read_bytes - read_before) / _BUSY_BYTES_PER_SECOND
        return rewrite


def live_bytes(levels: Levels, memtables: Memtables, ranges: Sequence[tuple[bytes, bytes]]) -> int:
    """Estimate the size that the half-open key ``ranges`` would have without garbage, from evenly spaced blocks."""
    unflushed: dict[bytes, bytes] = {}
    for memtable in reversed(memtables.newest_first()):
        for start, end in ranges:
            unflushed.update(zip(*memtable.range(start, end), strict=True))
    parts = [
        (at, table, start, end)
        for start, end in ranges
        for at, run in enumerate(levels.runs)
        for table in run.overlapping(start, end)
    ]
    offsets = [0, *accumulate(table.approximate_bytes(start, end) for _, table, start, end in parts)]
    live_blocks = 0.0
    for number in range(_ESTIMATE_BLOCKS if offsets[-1] else 0):
        offset = offsets[-1] * number // _ESTIMATE_BLOCKS
        index = bisect_right(offsets, offset) - 1
        at, table, start, end = parts[index]
        # A corrupt block counts as garbage. The reads that need it report the corruption.
        with suppress(CorruptionError):
            first, last = table.block_of(start), table.blocks if table.last_key < end else table.block_of(end)
            block = first + (last - first) * (offset - offsets[index]) // (offsets[index + 1] - offsets[index])
            entries = list(zip(*table.entries(block), strict=True))
            sample = entries[:: -max(len(entries) // KEYS_PER_BLOCK, 1)]
            live_blocks += sum(
                len(key) + len(record)
                for key, record in sample
                if not (record is TOMBSTONE or key in unflushed or table.is_deleted(key))
                and not _contains(levels.runs[:at], key)
            ) / sum(len(key) + len(record) for key, record in sample)
    unflushed_bytes = sum(len(key) + len(record) for key, record in unflushed.items() if record is not TOMBSTONE)
    return int(offsets[-1] * live_blocks / _ESTIMATE_BLOCKS) + unflushed_bytes


def _overlapping(runs: tuple[Run, ...], table: Table, excluded: Collection[int]) -> tuple[Run, ...]:
    """Return the parts of ``runs`` that overlap the key range of ``table``."""
    parts: list[Run] = []
    for run in runs:
        if tables := [each for each in run.overlapping(table.first_key, table.last_key) if each.number not in excluded]:
            parts.append(Run(run.level, run.number, tables))
    return tuple(parts)


def _may_have_shrunk(table: Table, newer: tuple[Run, ...]) -> bool:
    """Return whether ``table`` has large records, and the ``newer`` runs have smaller ones. This needs no read."""
    mean_bytes, newer_tables = _mean_entry_bytes([table]), [each for run in newer for each in run.tables]
    return mean_bytes > SMALL_RECORD_BYTES and 0 < _mean_entry_bytes(newer_tables) <= _SHRUNKEN_SIZE_SHARE * mean_bytes


def _bytes_above(table: Table, newer: tuple[Run, ...]) -> int:
    """Estimate the size that the ``newer`` runs have in the key range of ``table``."""
    return sum(each.approximate_bytes(table.first_key, table.last_key + b"\0") for run in newer for each in run.tables)


def _mean_entry_bytes(tables: Sequence[Table]) -> float:
    return sum(table.meta.data_bytes for table in tables) / max(sum(table.meta.entries for table in tables), 1)


def _contains(runs: tuple[Run, ...], key: bytes) -> bool:
    """Return whether a run has an entry for ``key``. Unlike a read, this leaves the cache and its counters alone."""
    hashed = hash_key(key)
    return any(
        hashed in table.bloom and not table.is_deleted(key) and key in table.entries(table.block_of(key))[0]
        for run in runs
        if (table := run.table_of(key)) is not None
    )
