"""The tuning options of the storage engines."""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal

from kvbus.errors import ConfigError
from kvbus.ports.engine import EngineSettings
from kvbus.store.disk_reserve import MAX_RESERVE_BYTES
from kvbus_storage.table.compression import Compression

SyncPolicy = Literal["batch", "interval", "none"]

_MIB = 1 << 20
_MIN_FROZEN_BYTES, _MAX_LEVEL1_BYTES = 64 * _MIB, 256 * _MIB
MANY_TOMBSTONES, _TOMBSTONES_AGE_S = 1000, 60.0
"""A memtable with at least ``MANY_TOMBSTONES`` tombstones is flushed within ``_TOMBSTONES_AGE_S`` seconds.

It is flushed early because the deleted data keeps using disk space until the flush.
"""
_LARGE_STORE_BUDGETS, _LARGE_BLOCK_FACTOR = 4, 4
_MIN_FITTED_BYTES = 16 << 10
_POLICIES = ("batch", "interval", "none")
_COMPRESSIONS = ("lz4", "zstd", "none")
_MINIMUMS = {
    "interval_ms": 1,
    "segment_bytes": 4096,
    "segment_batches": 1,
    "rewrite_ratio": 2,
    "memory_bytes": _MIB,
    "block_bytes": 64,
    "table_bytes": 1024,
    "level0_runs": 1,
    "level1_bytes": 1024,
    "level_ratio": 2,
    "guard_bytes": 1024,
    "large_record_bytes": 1,
    "compaction_bytes_s": 1024,
}


@dataclass(frozen=True, kw_only=True)
class EngineOptions:
    """The settings of one engine, which are validated on construction.

    Raises:
        ConfigError: A value is out of range.
    """

    sync: SyncPolicy = "batch"
    """The fsync policy of the log. The default is ``batch``.

    - ``batch`` fsyncs at every commit, so an acknowledged batch survives a power failure.
    - ``interval`` fsyncs at most once per ``interval_ms``. A power failure loses the writes since the last fsync.
    - ``none`` fsyncs only when a segment is sealed.

    With every policy, written batches survive a crash of the process.
    """

    interval_ms: int = 1000
    """The milliseconds between fsyncs with ``sync = "interval"``. The minimum is 1 and the default is 1000.

    A larger value means fewer fsyncs, but a power failure loses more writes.
    """

    segment_bytes: int = 256 * _MIB
    """The size at which a log segment is full. The minimum is 4096 and the default is 256 MiB.

    A larger value means fewer flushes when the same keys are overwritten repeatedly, but a longer recovery.
    """

    segment_batches: int = 400_000
    """The number of batches at which a log segment is full (LSM engine only).

    The minimum is 1 and the default is 400,000. Replaying that many batches takes 3 to 5 s. A larger value means fewer
    flushes when a few keys are overwritten repeatedly in single-key batches.
    """

    segment_age_s: float = 3600.0
    """The age in seconds at which a log segment is closed even if it is not full.

    It must be positive, and the default is 3600. A segment with at least 1000 tombstones is closed within 60 s, so that
    the space of the deleted keys is reclaimed.
    """

    rewrite_ratio: int = 4
    """The ratio of log size to live data above which the log is rewritten at start-up (memory engine only).

    The log must also be larger than one full segment. The minimum is 2 and the default is 4. A smaller value means
    shorter logs but more frequent rewrites.
    """

    memory_bytes: int = 256 * _MIB
    """The memory budget for data. The minimum is 1 MiB and the default is 256 MiB.

    The active memtable is flushed when it uses an eighth of the budget. Another eighth is for frozen and recently
    flushed memtables, a quarter is for the row cache, and half is for the tables' blocks, filters and indexes.
    """

    compression: Compression = "lz4"
    """The block compression: ``lz4`` (the default), ``zstd`` (smaller but slower) or ``none``.

    A block is stored uncompressed unless compression saves an eighth of its size.
    """

    block_bytes: int = 4096
    """The size of the keys and records in a block. The minimum is 64 and the default is 4096.

    Larger blocks compress better, but a point read has to read more data.
    """

    table_bytes: int = 8 * _MIB
    """The size of the keys and records in a table. The minimum is 1024 and the default is 8 MiB.

    Smaller tables mean smaller compactions but more open files.
    """

    level0_runs: int = 4
    """The number of overlapping level 0 runs that triggers a compaction. The minimum is 1 and the default is 4.

    A larger value reduces write amplification but slows reads of keys that are not in memory.
    """

    level1_bytes: int = 64 * _MIB
    """The target size of level 1. The minimum is 1024 and the default is 64 MiB.

    The target of each deeper level is ``level_ratio`` times that of the previous level. A node raises the value to its
    memory budget, up to 256 MiB.
    """

    level_ratio: int = 10
    """The size ratio between adjacent levels. The minimum is 2 and the default is 10."""

    guard_bytes: int = 16 * _MIB
    """The amount of level 1 data between two guards, which are the keys at which tables are split.

    The minimum is 1024 and the default is 16 MiB. A compaction from level 0 takes the data between two guards, so a
    smaller value means shorter compactions and smaller tables.
    """

    large_record_bytes: int = 512
    """The mean size of keys and records from which a large keyspace gets tiered compactions. The default is 512.

    Tiers write about half as much as levels do, but need more disk space, and a read has more runs to search.
    """

    compaction_bytes_s: int = 64 * _MIB
    """The limit on the average read rate of compactions. The minimum is 1024 and the default is 64 MiB per second.

    The limit is ignored when the depth of level 0 reaches three times ``level0_runs``. A smaller value gives steadier
    latency, but reads have more runs to search.
    """

    max_memtable_bytes: int | None = None
    """A limit on a memtable's size in addition to its share of ``memory_bytes``. By default, there is none."""

    max_load_bytes: int | None = None
    """A limit on the batches of sorted loads in addition to ``table_bytes``. By default, there is none."""

    @classmethod
    def of(cls, settings: EngineSettings) -> EngineOptions:
        """Return the options that correspond to a node's settings.

        Raises:
            ConfigError: A setting is out of range.
        """
        options = cls(
            sync=settings.sync,
            interval_ms=settings.interval_ms,
            memory_bytes=settings.memory_bytes,
            # A level 1 that is much smaller than level 0 makes the deeper levels rewrite each record more often.
            level1_bytes=min(max(settings.memory_bytes, cls.level1_bytes), _MAX_LEVEL1_BYTES),
            compression=settings.compression,
            segment_age_s=settings.flush_age_s,
            compaction_bytes_s=settings.compaction_bytes_s,
            max_load_bytes=settings.max_load_bytes,
        )
        return options.with_tiny_levels() if settings.has_tiny_levels else options

    def __post_init__(self) -> None:
        if self.sync not in _POLICIES:
            raise ConfigError(f"sync = {self.sync!r}: choose one of {', '.join(_POLICIES)}")
        if self.compression not in _COMPRESSIONS:
            raise ConfigError(f"compression = {self.compression!r}: choose one of {', '.join(_COMPRESSIONS)}")
        for name, bound in _MINIMUMS.items():
            if getattr(self, name) < bound:
                raise ConfigError(f"{name} = {getattr(self, name)}: choose {bound} or more")
        if not self.segment_age_s > 0:
            raise ConfigError(f"segment_age_s = {self.segment_age_s}: choose more than 0")

    def with_tiny_levels(self) -> EngineOptions:
        """Return options with which a few kilobytes of small records reach the deep levels and the tiers."""
        return replace(
            self, level0_runs=2, level1_bytes=1024, table_bytes=1024, guard_bytes=1024, large_record_bytes=16
        )

    def fitted(self, reserve_bytes: int) -> EngineOptions:
        """Return options with which a flush or a typical compaction needs at most half of the disk reserve."""
        if reserve_bytes >= MAX_RESERVE_BYTES:
            return replace(self, max_memtable_bytes=reserve_bytes // 4)
        unit_bytes = max(reserve_bytes // 32, _MIN_FITTED_BYTES)
        return replace(
            self,
            table_bytes=min(self.table_bytes, unit_bytes),
            guard_bytes=min(self.guard_bytes, unit_bytes),
            max_memtable_bytes=2 * unit_bytes,
            level1_bytes=min(self.level1_bytes, 4 * unit_bytes),
            segment_bytes=min(self.segment_bytes, 8 * unit_bytes),
        )

    def block_bytes_in(self, level: int, stored_bytes: int) -> int:
        """Return the block size of new tables in ``level``, if all tables together have ``stored_bytes``.

        Each block has an index entry in memory. If the data is several times larger than the budget, the deep levels
        therefore get larger blocks, so that their indexes do not displace the caches.
        """
        is_large = level >= 2 and stored_bytes > _LARGE_STORE_BUDGETS * self.memory_bytes
        return self.block_bytes * (_LARGE_BLOCK_FACTOR if is_large else 1)

    def age_s(self, tombstones: int) -> float:
        """Return the age in seconds at which a memtable with this many ``tombstones`` is flushed."""
        return min(self.segment_age_s, _TOMBSTONES_AGE_S) if tombstones >= MANY_TOMBSTONES else self.segment_age_s

    @cached_property
    def memtable_bytes(self) -> int:
        """The memory usage at which a memtable is full."""
        return min(self.memory_bytes // 8, self.max_memtable_bytes or self.memory_bytes)

    @property
    def level0_table_bytes(self) -> int:
        """The size at which a flush starts another table. A full disk must have room to rewrite each of them."""
        return min(4 * self.memtable_bytes, self.max_memtable_bytes or self.memory_bytes)

    @property
    def load_bytes(self) -> int:
        """The size of a full batch of a sorted load."""
        return self.table_bytes if self.max_load_bytes is None else min(self.table_bytes, self.max_load_bytes)

    @property
    def row_cache_bytes(self) -> int:
        return self.memory_bytes // 4

    @property
    def max_frozen_bytes(self) -> int:
        """The memory that frozen memtables may use before writes are rejected.

        This limit is at least 64 MiB, even with a small memory budget. Memtables pile up while the worker process
        starts, and that start takes the same time whatever the budget is.
        """
        return max(self.memory_bytes, _MIN_FROZEN_BYTES)

    @property
    def tables_bytes(self) -> int:
        """The memory budget for blocks, filters and indexes."""
        return self.memory_bytes // 2
