"""Recovery of the LSM engine: read the manifest, open the tables, replay the log and clean up after a crash."""

import logging
from bisect import bisect_right
from collections.abc import Callable, Mapping
from time import monotonic

from kvbus.core.backup.advice import RECOVERY_ADVICE
from kvbus.core.types import Lsn
from kvbus.errors import CorruptionError
from kvbus.ports.disk import BLANK_NAME, Disk
from kvbus.ports.worker import Worker
from kvbus_storage.disk_space import fit_to_disk
from kvbus_storage.log.format import Kind, LogRecord, segment_name
from kvbus_storage.log.payload import decode_applied, decode_batch, decode_keys, decode_range
from kvbus_storage.log.recovery import BEHIND_TABLES, LogTail, read_base, recover_log
from kvbus_storage.log.references import Expander
from kvbus_storage.lsm.catalog import Catalog, open_catalog, remove_files
from kvbus_storage.lsm.engine import LsmEngine, RecoveredState
from kvbus_storage.lsm.memtables import Memtables
from kvbus_storage.lsm.range_deletions import RangeTombstone, ranges_deleted_by
from kvbus_storage.memtable import Memtable
from kvbus_storage.options import EngineOptions
from kvbus_storage.raft_log import RecoveredRaft
from kvbus_storage.table.cache import BlockCache
from kvbus_storage.tombstone import TOMBSTONE

logger = logging.getLogger(__name__)


def open_lsm(
    disk: Disk,
    options: EngineOptions,
    worker: Worker,
    *,
    clock: Callable[[], float] = monotonic,
    on_sync: Callable[[float], None] | None = None,
) -> LsmEngine:
    """Recover the data on ``disk`` and return an LSM engine.

    Args:
        disk: The data directory.
        options: The engine's settings.
        worker: The worker that runs flushes and compactions.
        clock: A function that returns monotonic time in seconds.
        on_sync: A callback that receives the duration of each log fsync in seconds.

    Raises:
        CorruptionError: The manifest or the log is corrupt, or a table is missing. These files are left unchanged.
        ConfigError: A newer version of kvbus wrote one of the files.
        OSError: The disk failed.
    """
    cache = BlockCache(options.tables_bytes)
    catalog = open_catalog(disk, cache, lambda: read_base(disk))
    fitted = fit_to_disk(options, disk, catalog.table_bytes)
    replay = _Replay(RecoveredRaft(catalog.applied), fitted.memtable_bytes)
    tail = recover_log(disk, catalog.base, replay.apply_record)
    _check_log_reaches_tables(catalog, tail)
    replay.raft.lost_votes = tail.lost_votes
    catalog.delete_ranges(ranges_deleted_by(replay.range_tombstones, [table.meta for table in catalog.levels.tables()]))
    replay.raft.detect_lost_records()
    remove_files(disk, [BLANK_NAME])
    catalog.begin()
    recovered = RecoveredState(
        tail=tail,
        segments=replay.assign_segments(tail.segment_sizes),
        memtables=replay.memtables,
        raft=replay.raft,
        range_tombstones=replay.range_tombstones,
        catalog=catalog,
        cache=cache,
    )
    engine = LsmEngine(disk, options, worker, recovered, clock=clock, on_sync=on_sync)
    logger.info(
        "recovered %d tables and LSNs %d to %d from %d bytes in %d segments",
        sum(1 for _ in catalog.levels.tables()),
        catalog.flushed_lsn + 1,
        tail.last_lsn,
        tail.log_bytes,
        tail.segment_count,
    )
    return engine


def _check_log_reaches_tables(catalog: Catalog, tail: LogTail) -> None:
    """Refuse a log that has lost a record on which a table depends, such as the start of a Raft snapshot."""
    if any(table.meta.lsn > max(tail.last_lsn, catalog.flushed_lsn) for table in catalog.levels.tables()):
        raise CorruptionError(f"{BEHIND_TABLES}. {RECOVERY_ADVICE}", segment_name(tail.segment), tail.end)


class _Replay:
    """Rebuilds memtables from the log. A full memtable is frozen at the next segment boundary."""

    def __init__(self, raft: RecoveredRaft, memtable_bytes: int) -> None:
        self.memtables = Memtables()
        self.raft = raft
        self._expander = Expander()
        # The contents of the future active memtable. A plain dict avoids the cost of size accounting and undo records.
        self._records: dict[bytes, bytes] = {}
        self._memtable_bytes = memtable_bytes
        self._segment = 0
        self._lsn = Lsn(0)
        # The number of each memtable's first log segment, except for the oldest memtable.
        self._boundaries: list[int] = []
        self.range_tombstones: list[RangeTombstone] = []

    def apply_record(self, record: LogRecord, segment: int) -> None:
        """Replay one log record.

        Raises:
            FormatError: The payload does not match the record type.
        """
        if segment != self._segment:
            self._begin(segment)
        record = self._expander.expand(record)
        if record.kind == Kind.RECORD:
            self._records.update(zip(*decode_batch(record.payload), strict=True))
        elif record.kind == Kind.APPLIED:
            self._records.update(zip(*decode_applied(record.payload).batch, strict=True))
        elif record.kind == Kind.PURGE:
            self._records.update(dict.fromkeys(decode_keys(record.payload), TOMBSTONE))
        elif record.kind == Kind.DROP_RANGE:
            self._drop(RangeTombstone(record.lsn, *decode_range(record.payload)))
        self.raft.replay(record, segment)
        self._lsn = Lsn(record.lsn)

    def _begin(self, segment: int) -> None:
        self._segment = segment
        self._expander.begin_segment()
        memtable = Memtable(self._records)
        if memtable.memory_bytes >= self._memtable_bytes:
            self.memtables.active = memtable
            self.memtables.freeze((), self._lsn, self.raft.applied())
            self._boundaries.append(segment)
            self._records = {}

    def _drop(self, tombstone: RangeTombstone) -> None:
        self._records = {key: each for key, each in self._records.items() if not tombstone.start <= key < tombstone.end}
        self.memtables.drop(tombstone.start, tombstone.end)
        self.range_tombstones.append(tombstone)

    def assign_segments(self, sizes: Mapping[int, int]) -> tuple[tuple[int, int], ...]:
        """Finish the replay, assign each frozen memtable its segments, and return the active memtable's segments."""
        self.memtables.active = Memtable(self._records)
        assignments: list[list[tuple[int, int]]] = [[] for _ in range(len(self._boundaries) + 1)]
        for segment, end in sorted(sizes.items()):
            assignments[bisect_right(self._boundaries, segment)].append((segment, end))
        for frozen, segments in zip(reversed(self.memtables.frozen), assignments, strict=False):
            frozen.segments = tuple(segments)
        return tuple(assignments[-1])
