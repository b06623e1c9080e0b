"""The RocksDB engine. Uncommitted changes are kept in memory as an overlay on the database."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from operator import itemgetter

from kvbus.core.types import Lsn
from kvbus.errors import ConfigError
from kvbus.ports.disk import Disk
from kvbus.ports.engine import ReadPath
from kvbus_storage.engine_marker import ROCKS_FOLDER
from kvbus_storage.logged_engine import LoggedEngine
from kvbus_storage.options import EngineOptions
from kvbus_storage.raft_log import SegmentRaftLog
from kvbus_storage.rocks.database import Changes, Database, DatabaseView
from kvbus_storage.rocks.journal import RocksJournal


class RocksEngine(LoggedEngine[RocksJournal]):
    """The RocksDB implementation of :class:`~kvbus.ports.engine.Engine`. Use :func:`open_rocks` to create one.

    RocksDB flushes and compacts in its own threads, and stalls writes when those threads fall behind.
    """

    __slots__ = ("_compacted_lsn", "_database", "_disk", "_is_closed")

    def __init__(
        self,
        database: Database,
        disk: Disk,
        options: EngineOptions,
        *,
        clock: Callable[[], float],
        on_sync: Callable[[float], None] | None,
    ) -> None:
        self._database = database
        self._disk = disk
        self._log = RocksJournal(database, disk, options, clock=clock, on_sync=on_sync)
        self._raft_log = SegmentRaftLog(self._log, self._log.raft.recovered, store=self._log.store)
        self._is_closed = False
        self._compacted_lsn = 0
        self._measure_space()

    def get(self, key: bytes) -> bytes | None:
        if not self._log.running:
            self._log.raise_not_running()
        changes = self._log.changes
        if key in changes:
            return changes[key]
        try:
            return self._database.get(key)
        except OSError as error:
            self._log.stop(error)
            raise

    def multi_get(self, keys: Sequence[bytes]) -> list[bytes | None]:
        if not self._log.running:
            self._log.raise_not_running()
        changes = self._log.changes
        try:
            if not changes:
                return self._database.get_many(keys)
            stored = iter(self._database.get_many([key for key in keys if key not in changes]))
        except OSError as error:
            self._log.stop(error)
            raise
        return [changes[key] if key in changes else next(stored) for key in keys]

    def explain(self, key: bytes) -> ReadPath:
        """Report ``hit`` if ``key`` has an uncommitted change. RocksDB does not expose its own read path."""
        if not self._log.running:
            self._log.raise_not_running()
        return ReadPath(memtable="hit" if key in self._log.changes else "unknown", blooms=[], sstables=[])

    def apply(
        self,
        keys: Sequence[bytes],
        records: Sequence[bytes],
        encoded: bytes | None = None,
        previous: Sequence[bytes | None] | None = None,
    ) -> Lsn:
        self._log.check_writable()
        if len(keys) != len(records):
            raise ValueError(f"{len(keys)} keys, {len(records)} records")
        self._log.store(keys, records)
        return self._log.assign_lsn()

    def purge(self, keys: Sequence[bytes]) -> Lsn:
        self._log.check_writable()
        self._log.store(keys, [None] * len(keys))
        self._log.tombstones += len(keys)
        return self._log.assign_lsn()

    def commit(self) -> Lsn:
        return self._log.commit()

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        if not self._log.running:
            self._log.raise_not_running()
        return _overlay(self._log.changes, self._database.rows(start, end), start, end)

    def iterate(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        if not self._log.running:
            self._log.raise_not_running()
        rows = self._database.rows_backwards(start, end) if reverse else self._database.rows(start, end)
        return _overlay(self._log.changes, rows, start, end, reverse=reverse)

    def snapshot(self) -> RocksSnapshot:
        """Return a point-in-time snapshot. This copies the uncommitted changes."""
        if not self._log.running:
            self._log.raise_not_running()
        return RocksSnapshot(self._log.applied_lsn, dict(self._log.changes), self._database.view())

    def range_bytes(self, start: bytes, end: bytes) -> int:
        return self._database.range_bytes(start, end)

    def drop_range(self, start: bytes, end: bytes) -> Lsn:
        """Delete all keys with ``start <= key < end``, and commit. The ``sync`` setting decides when to fsync."""
        return self._log.drop(start, end)

    def ingest(self, files: Sequence[str], done: Callable[[Exception | None], object]) -> None:
        """Pass a ``ConfigError`` to ``done``, because only the LSM engine can ingest tables."""
        done(ConfigError('the rocks engine cannot ingest tables: they need [storage] engine = "lsm"'))

    def when_full(self, act: Callable[[], object]) -> None:
        """Ignore the callback, because RocksDB schedules its own flushes."""

    @property
    def rest_seconds(self) -> float:
        """Always 0, because RocksDB applies its own write stalls."""
        return 0.0

    def flush_due(self) -> bool:
        """Commit, start a flush if the unflushed data is old, and return whether a flush was started."""
        self._log.commit()
        return self._log.is_old() and self._log.flush()

    def flush(self) -> None:
        """Commit, and start a flush of RocksDB's memtables."""
        self._log.commit()
        self._log.flush()

    def compact_due(self) -> bool:
        """Start a manual compaction if the disk is full and the data has changed. RocksDB schedules all others."""
        if not self._log.running:
            return False
        self._measure_space()
        if not self.reserve.is_reached or self._database.is_compacting or self._compacted_lsn == self._log.last_lsn:
            return False
        self._compacted_lsn = self._log.last_lsn
        self._database.compact()
        return True

    def compact(self) -> None:
        """Start a manual compaction of all data in a separate thread."""
        if not self._log.running:
            self._log.raise_not_running()
        self._database.compact()

    def keyspace_bytes(self, spaces: Sequence[int]) -> list[int]:
        """Estimate each keyspace's size from whole tables. Data that has not been flushed is not counted."""
        sizes = dict[int, int]() if self._is_closed else self._database.keyspace_bytes()
        return [sizes.get(space, 0) for space in spaces]

    def stats(self) -> dict[str, int]:
        """Return gauges and counters.

        Times are in microseconds, ``read_only`` is 0 or 1, and ``keys`` is RocksDB's estimate.
        """
        database = self._database
        if self._is_closed:
            return self._log.stats()
        log_bytes = [size for name, size in file_sizes(self._disk) if name.endswith(".log")]
        tables = database.tables()
        memtable_bytes = database.total_property("cur-size-all-mem-tables")
        cache_bytes = database.data_property("block-cache-usage")
        stats = {
            "keys": database.data_property("estimate-num-keys"),
            "memtable_bytes": memtable_bytes,
            "memory_bytes": memtable_bytes + cache_bytes + database.total_property("estimate-table-readers-mem"),
            "log_bytes": sum(log_bytes),
            "log_segments": len(log_bytes),
            "tables": len(tables),
            "table_bytes": sum(size for _, size in tables),
            "level0_depth": database.data_property("num-files-at-level0"),
            **{
                f"level{number}_bytes": sum(size for level, size in tables if level == number)
                for number in range(max((level for level, _ in tables), default=-1) + 1)
            },
            "maintenance_failures": database.data_property("background-errors"),
            "cache_bytes": cache_bytes,
            "frozen_memtables": database.total_property("num-immutable-mem-table"),
            "compacting_all": int(database.is_compacting),
            "running_flushes": database.total_property("num-running-flushes"),
            "running_compactions": database.total_property("num-running-compactions"),
        }
        return stats | self._log.stats()

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._log.close()

    def _measure_space(self) -> None:
        database = self._database
        self._log.measure_space(sum(map(database.total_property, ("total-sst-files-size", "cur-size-all-mem-tables"))))


def file_sizes(disk: Disk) -> Iterator[tuple[str, int]]:
    """Yield the name and the size of each file of the database."""
    for name in disk.list(ROCKS_FOLDER):
        try:
            file = disk.open(f"{ROCKS_FOLDER}/{name}")
        except FileNotFoundError:
            continue
        yield name, file.size
        file.close()


class RocksSnapshot:
    """A :class:`~kvbus.ports.engine.Snapshot` that overlays uncommitted changes on a view of the database."""

    def __init__(self, lsn: Lsn, changes: Changes, view: DatabaseView) -> None:
        self.lsn = lsn
        self._changes = changes
        self._view: DatabaseView | None = view

    def get(self, key: bytes) -> bytes | None:
        if key in self._changes:
            return self._changes[key]
        return None if self._view is None else self._view.get(key)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        rows = iter(()) if self._view is None else self._view.rows(start, end)
        return _overlay(self._changes, rows, start, end)

    def close(self) -> None:
        self._changes, self._view = dict[bytes, bytes | None](), None


def _overlay(
    changes: Changes, rows: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes, *, reverse: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Overlay the current ``changes`` in the key range on ``rows``, which must cover the same range."""
    changed = sorted((pair for pair in changes.items() if start <= pair[0] < end), reverse=reverse)
    return _merged(changed, rows, reverse) if changed else rows


def _merged(
    changed: Iterable[tuple[bytes, bytes | None]], rows: Iterator[tuple[bytes, bytes]], reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    last: bytes | None = None
    # For equal keys, the merge yields the change before the stored row.
    for key, record in merge(changed, rows, key=itemgetter(0), reverse=reverse):
        if key != last and record is not None:
            yield key, record
        last = key
