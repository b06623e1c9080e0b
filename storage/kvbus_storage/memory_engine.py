"""The engine that keeps all data in memory, with a commit log on disk."""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from time import monotonic

from kvbus.core.keyspace import ALL_PARTITIONS
from kvbus.core.types import Lsn
from kvbus.errors import ConfigError
from kvbus.ports.disk import Disk
from kvbus.ports.engine import ReadPath
from kvbus_storage.engine_marker import reject_lsm_data
from kvbus_storage.log.commit_log import CommitLog
from kvbus_storage.log.format import Kind, LogRecord
from kvbus_storage.log.payload import decode_applied, decode_batch, decode_keys, decode_range, encode_batch, encode_keys
from kvbus_storage.log.recovery import LogTail, read_base, recover_log
from kvbus_storage.log.rewrite import rewrite_log
from kvbus_storage.logged_engine import LoggedEngine
from kvbus_storage.lsm.levels import Levels
from kvbus_storage.lsm.snapshot import all_chunks, iterate_all
from kvbus_storage.memory_snapshot import MemorySnapshot
from kvbus_storage.memtable import Memtable, Undo
from kvbus_storage.merge import Chunk
from kvbus_storage.options import EngineOptions
from kvbus_storage.raft_log import RecoveredRaft, SegmentRaftLog, do_nothing

logger = logging.getLogger(__name__)

_ENTRY_BYTES = 8
"""The bytes that the log needs for the lengths of a key and its record."""


def open_engine(
    disk: Disk,
    options: EngineOptions,
    *,
    clock: Callable[[], float] = monotonic,
    on_sync: Callable[[float], None] | None = None,
) -> MemoryEngine:
    """Replay the log on ``disk`` and return an in-memory engine with its data.

    Nothing is written before the first commit, unless the log exceeds ``options.rewrite_ratio`` and is rewritten.

    Args:
        disk: The data directory.
        options: The engine's settings.
        clock: A function that returns monotonic time in seconds.
        on_sync: A callback that receives the duration of each log fsync in seconds.

    Raises:
        CorruptionError: The log is corrupt. It is left unchanged.
        ConfigError: A newer version of kvbus wrote the log, or the directory belongs to another engine.
        OSError: The disk failed.
    """
    reject_lsm_data(disk)
    replay = _Replay()
    tail = recover_log(disk, read_base(disk), replay.apply_record)
    replay.raft.lost_votes = tail.lost_votes
    # Save the recovered LSN first, because a rewrite assigns further LSNs.
    memtable, recovered_lsn = replay.memtable, tail.last_lsn
    if tail.log_bytes > max(options.rewrite_ratio * memtable.data_bytes, options.segment_bytes) and len(memtable):
        tail = rewrite_log(disk, tail, memtable.items(), replay.raft.records(), options=options)
    logger.info(
        "recovered %d keys up to LSN %d from %d bytes in %d segments",
        len(memtable),
        tail.last_lsn,
        tail.log_bytes,
        tail.segment_count,
    )
    return MemoryEngine(
        disk, options, memtable, replay.raft, tail, recovered_lsn=recovered_lsn, clock=clock, on_sync=on_sync
    )


class MemoryEngine(LoggedEngine[CommitLog]):
    """The in-memory implementation of :class:`~kvbus.ports.engine.Engine`. Use :func:`open_engine` to create one."""

    __slots__ = ("_disk", "_memtable", "_options", "_partitions", "_raft_groups", "_recovered_lsn")

    has_slow_range_deletions = True
    """See :meth:`kvbus.ports.engine.Engine.drop_range`."""

    def __init__(
        self,
        disk: Disk,
        options: EngineOptions,
        memtable: Memtable,
        raft: RecoveredRaft,
        tail: LogTail,
        *,
        recovered_lsn: Lsn,
        clock: Callable[[], float],
        on_sync: Callable[[float], None] | None,
    ) -> None:
        self._disk = disk
        self._options = options
        self._raft_groups = raft
        self._memtable, self._partitions = memtable, ALL_PARTITIONS
        memtable.index_new_keys()
        self._recovered_lsn = recovered_lsn
        self._log = CommitLog(disk, options, tail, clock=clock, on_sync=on_sync)
        self._raft_log = SegmentRaftLog(self._log, raft, store=self._store)
        self._log.measure_space(tail.log_bytes)

    @property
    def recovered_lsn(self) -> Lsn:
        """The LSN of the newest batch that recovery found, excluding the LSNs that a log rewrite assigned."""
        return self._recovered_lsn

    @property
    def compresses(self) -> bool:
        """False, because the engine has no tables."""
        return False

    def get(self, key: bytes) -> bytes | None:
        if not self._log.running:
            self._log.raise_not_running()
        return self._memtable.get(key)

    def multi_get(self, keys: Sequence[bytes]) -> list[bytes | None]:
        if not self._log.running:
            self._log.raise_not_running()
        return self._memtable.multi_get(keys)

    def explain(self, key: bytes) -> ReadPath:
        """Return the read path of ``key``, which consists only of the memtable."""
        return ReadPath(memtable="miss" if self.get(key) is None else "hit", blooms=[], sstables=[])

    def apply(
        self,
        keys: Sequence[bytes],
        records: Sequence[bytes],
        encoded: bytes | None = None,
        previous: Sequence[bytes | None] | None = None,
    ) -> Lsn:
        log = self._log
        if not log.running or log.read_only:
            log.check_writable()
        undo = self._memtable.put(keys, records, previous)
        return log.add(Kind.RECORD, encode_batch(keys, records) if encoded is None else encoded, undo)

    def purge(self, keys: Sequence[bytes]) -> Lsn:
        self._log.check_writable()
        undo = self._memtable.delete(keys)
        return self._log.add(Kind.PURGE, encode_keys(keys), undo)

    def commit(self) -> Lsn:
        self._memtable.index_new_keys()
        return self._log.commit()

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        if not self._log.running:
            self._log.raise_not_running()
        return self._memtable.scan(start, end)

    def iterate(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        if not self._log.running:
            self._log.raise_not_running()
        return iterate_all([self._memtable], Levels(), start, end, reverse=reverse)

    def iterate_chunks(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Chunk]:
        if not self._log.running:
            self._log.raise_not_running()
        return all_chunks([self._memtable], Levels(), start, end, reverse=reverse)

    def iterate_with_tombstones(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Chunk]:
        if not self._log.running:
            self._log.raise_not_running()
        return all_chunks([self._memtable], Levels(), start, end, reverse=reverse, with_tombstones=True)

    def snapshot(self) -> MemorySnapshot:
        """Return a point-in-time snapshot. Until it is closed, it keeps the old record of each key that changes."""
        if not self._log.running:
            self._log.raise_not_running()
        return MemorySnapshot(self._log.applied_lsn, self._memtable)

    def drop_range(self, start: bytes, end: bytes) -> Lsn:
        """Delete all keys with ``start <= key < end``, and commit. The ``sync`` setting decides when to fsync."""
        self._log.check_writable()
        self.commit()
        lsn = self._log.add(Kind.DROP_RANGE, encode_keys((start, end)), do_nothing)
        self.commit()
        self._memtable = self._memtable.without(start, end)
        return lsn

    @property
    def rest_seconds(self) -> float:
        """Always 0, because this engine never throttles writers."""
        return 0.0

    def flush_due(self) -> bool:
        """Commit, seal the current log segment if it is old or full, and return whether it was sealed."""
        self.commit()
        if self._log.segment_bytes < self._options.segment_bytes and not self._log.is_old():
            return False
        self._log.seal()
        return True

    def flush(self) -> None:
        """Commit. This engine has no tables to flush to."""
        self.commit()

    def compact_due(self) -> bool:
        """Rewrite the log if the disk is about to become too full for that, and return whether it was tried.

        The rewrite blocks the node, so it otherwise runs only at start-up.
        """
        log = self._log
        log.measure_space(log.tail.log_bytes)
        live_bytes = self._memtable.data_bytes + _ENTRY_BYTES * len(self._memtable)
        if not log.running or log.queued_bytes or not self._is_rewrite_due(live_bytes):
            return False
        records = list(self._raft_groups.records())
        if not self._is_rewrite_due(live_bytes + sum(len(payload) for _, payload in records)):
            return False
        log.seal()
        with log.stopping_on_error():
            tail = rewrite_log(self._disk, log.tail, self._memtable.items(), records, options=self._options)
        log.continue_after(tail)
        log.measure_space(tail.log_bytes)
        return True

    def _is_rewrite_due(self, live_bytes: int) -> bool:
        reserve, garbage_bytes = self.reserve, self._log.tail.log_bytes - live_bytes
        is_worthwhile = garbage_bytes > max(reserve.size_bytes // 8, 0 if reserve.is_reached else live_bytes // 4)
        return is_worthwhile and live_bytes < reserve.free_bytes < live_bytes + 2 * reserve.size_bytes

    def compact(self) -> None:
        """Do nothing. An oversized log is rewritten at start-up, or when the disk runs low."""

    def ingest(self, files: Sequence[str], done: Callable[[Exception | None], object]) -> None:
        """Pass a ``ConfigError`` to ``done``, because only the LSM engine can ingest tables."""
        done(ConfigError('the memory engine cannot ingest tables: they need [storage] engine = "lsm"'))

    def when_full(self, act: Callable[[], object]) -> None:
        """Ignore the callback, because this engine's memtable is never full."""

    def keyspace_bytes(self, spaces: Sequence[int]) -> list[int]:
        return self._memtable.keyspace_bytes(spaces, self._partitions)

    def set_partitions(self, count: int) -> None:
        self._partitions = count

    def set_quotas(self, quotas: Mapping[int, int]) -> None:
        """Do nothing, because :meth:`keyspace_bytes` counts no garbage."""

    def stats(self) -> dict[str, int]:
        """Return gauges and counters. Times are in microseconds, and ``read_only`` is 0 or 1."""
        stats = {
            "keys": len(self._memtable),
            "memtable_bytes": self._memtable.data_bytes,
            "memory_bytes": self._memtable.memory_bytes,
        }
        return stats | self._log.stats()

    def close(self) -> None:
        self._log.close()

    def _store(self, keys: Sequence[bytes], records: Sequence[bytes]) -> Undo:
        return self._memtable.put(keys, records)


class _Replay:
    """Rebuilds the memtable from the log."""

    def __init__(self) -> None:
        self.memtable = Memtable()
        self.raft = RecoveredRaft({})

    def apply_record(self, record: LogRecord, segment: int) -> None:
        """Replay one log record.

        Raises:
            FormatError: The payload does not match the record type.
        """
        if record.kind == Kind.RECORD:
            self.memtable.put(*decode_batch(record.payload))
        elif record.kind == Kind.APPLIED:
            self.memtable.put(*decode_applied(record.payload).batch)
        elif record.kind == Kind.PURGE:
            self.memtable.delete(decode_keys(record.payload))
        elif record.kind == Kind.DROP_RANGE:
            self.memtable = self.memtable.without(*decode_range(record.payload))
        self.raft.replay(record, segment)
