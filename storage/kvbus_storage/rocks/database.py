"""A wrapper around one RocksDB database, which holds the engine's data and the node's metadata.

The column family ``default`` maps engine keys to records. The column family ``node`` holds the metadata, which
consists of the newest LSN and the Raft logs. A write changes both column families atomically.
"""

import logging
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import cast

from rocksdict import (
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    DBRecoveryMode,
    Options,
    Rdict,
    RdictIter,
    ReadOptions,
    WriteBatch,
)

from kvbus.errors import CorruptionError, KvbusError
from kvbus_storage.options import EngineOptions
from kvbus_storage.rocks.failures import translate_error, translating, translating_writes
from kvbus_storage.rocks.torn_log import ends_torn

logger = logging.getLogger(__name__)

_METADATA_FAMILY = "node"
_BLOOM_BITS = 10
_WRITE_BUFFERS = 3
_LOG_FILES = 3
_LOG_FILE_BYTES = 1 << 20
_MANIFEST_STEP_BYTES = 64 << 10
_DELETION_RATIO = 0.0625
_RATE_PERIOD_US = 100_000
_RATE_FAIRNESS = 10

Changes = Mapping[bytes, bytes | None]
"""The new value of each key, or None to delete the key."""


class Database:
    """The RocksDB database in ``folder``, which is created if it does not exist.

    An error in RocksDB's background threads surfaces only when a later call to this object fails. A call that fails
    writes nothing.

    If ``truncates_log`` is true, recovery truncates the write-ahead log at the first corrupt record.

    Raises:
        CorruptionError: The database is corrupt.
        OSError: The errno is ENOSPC if the disk is full, and EIO for any other failure.
    """

    def __init__(self, folder: Path, options: EngineOptions, *, truncates_log: bool = False) -> None:
        self.folder = str(folder)
        with translating(self.folder):
            rocks_options = _options(options)
            if truncates_log:
                rocks_options.set_wal_recovery_mode(DBRecoveryMode.point_in_time())
            self._data = Rdict(
                self.folder, rocks_options, column_families={"default": rocks_options, _METADATA_FAMILY: rocks_options}
            )
            self._metadata = self._data.get_column_family(_METADATA_FAMILY)
            self._metadata_handle = self._data.get_column_family_handle(_METADATA_FAMILY)
        self._compaction: Thread | None = None

    def get(self, key: bytes) -> bytes | None:
        try:
            return cast("bytes | None", self._data.get(key))
        except Exception as error:
            raise translate_error(error, self.folder) from error

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the records at ``keys`` in order, with None for each missing key."""
        try:
            return cast("list[bytes | None]", self._data.get(list(keys)))
        except Exception as error:
            raise translate_error(error, self.folder) from error

    def rows(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield ``(key, record)`` with ``start <= key < end`` in key order, as of the call."""
        with translating(self.folder):
            read_options = ReadOptions()
            read_options.set_iterate_upper_bound(end)
            return DatabaseView(self._data.iter(read_options), self.folder).rows(start, end)

    def rows_backwards(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield ``(key, record)`` with ``start <= key < end`` in descending key order."""
        with translating(self.folder):
            # The binding's set_iterate_lower_bound acts as an upper bound, so the loop checks the bounds itself.
            iterator = self._data.iter()
        iterator.seek_for_prev(end)
        while iterator.valid():
            key = cast("bytes", iterator.key())
            if key < start:
                return
            if key < end:
                yield key, cast("bytes", iterator.value())
            iterator.prev()
        with translating(self.folder):
            iterator.status()

    def view(self) -> DatabaseView:
        """Return a point-in-time view of the data."""
        with translating(self.folder):
            return DatabaseView(self._data.iter(), self.folder)

    def get_metadata(self, key: bytes) -> bytes | None:
        with translating(self.folder):
            return cast("bytes | None", self._metadata.get(key))

    def scan_metadata(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield all metadata entries in key order."""
        with translating(self.folder):
            return DatabaseView(self._metadata.iter(), self.folder).rows(b"", None)

    def write(self, data: Changes, metadata: Changes, deleted_range: tuple[bytes, bytes] | None = None) -> int:
        """Write one atomic batch and return its size. ``deleted_range`` is deleted before the other changes."""
        with translating_writes(self.folder):
            batch = WriteBatch(raw_mode=True)
            if deleted_range is not None and deleted_range[0] < deleted_range[1]:
                batch.delete_range(*deleted_range)
            for key, record in data.items():
                if record is None:
                    batch.delete(key)
                else:
                    batch.put(key, record)
            for key, value in metadata.items():
                if value is None:
                    batch.delete(key, self._metadata_handle)
                else:
                    batch.put(key, value, self._metadata_handle)
            size_bytes = batch.size_in_bytes()
            self._data.write(batch)
            return size_bytes

    def sync(self) -> None:
        """Fsync the write-ahead log."""
        with translating_writes(self.folder):
            self._data.flush_wal(sync=True)

    def flush(self) -> None:
        """Start a background flush of the memtables."""
        with translating_writes(self.folder):
            self._data.flush(wait=False)
            # Flush the metadata too, because RocksDB deletes a log file only after both column families have been
            # flushed.
            self._metadata.flush(wait=False)

    @property
    def is_compacting(self) -> bool:
        """Whether a manual compaction is running."""
        return self._compaction is not None and self._compaction.is_alive()

    def compact(self) -> None:
        """Start a manual compaction of all tables in a thread, unless one is already running."""
        if not self.is_compacting:
            self._compaction = Thread(target=self._compact, name="rocks-compaction")
            self._compaction.start()

    def total_property(self, name: str) -> int:
        """Return the sum of the property ``rocksdb.NAME`` over both column families."""
        both = (self._data.property_int_value(f"rocksdb.{name}"), self._metadata.property_int_value(f"rocksdb.{name}"))
        return sum(value or 0 for value in both)

    def data_property(self, name: str) -> int:
        """Return the property ``rocksdb.NAME`` of the data column family, or of a resource that both families share."""
        return self._data.property_int_value(f"rocksdb.{name}") or 0

    def tables(self) -> list[tuple[int, int]]:
        """Return the level and size of each table."""
        with translating(self.folder):
            return [(int(file["level"]), int(file["size"])) for file in self._data.live_files()]

    def range_bytes(self, start: bytes, end: bytes) -> int:
        """Return the size of the tables whose keys all lie in a range."""
        with translating(self.folder):
            files = self._data.live_files()
        return sum(int(file["size"]) for file in files if start <= (file["start_key"] or b"") and file["end_key"] < end)

    def keyspace_bytes(self) -> Counter[int]:
        """Attribute half of each table to the keyspace of its first key, and half to that of its last key.

        The binding does not expose RocksDB's own estimate of a range's size.
        """
        sizes = Counter[int]()
        with translating(self.folder):
            for file in self._data.live_files():
                for key in (file["start_key"], file["end_key"]):
                    sizes[int.from_bytes((key or b"")[:4])] += int(file["size"]) // 2
        return sizes

    def close(self) -> None:
        """Stop background work and close the database. The files are released when no scan or view remains open."""
        # The memtables are not flushed, because the log has their data. A flush could be slow or run out of space.
        self._data.cancel_all_background(True)
        if self._compaction is not None:
            self._compaction.join()
        with suppress(Exception):
            # Ignore the error that close() raises because its flush was cancelled. The database is closed all the same.
            self._data.close()
        del self._metadata, self._metadata_handle

    def _compact(self) -> None:
        try:
            with translating(self.folder):
                self._metadata.compact_range(None, None)
                self._data.compact_range(None, None)
        except (OSError, KvbusError) as error:
            # Logging the error is enough. Either closing the database has cancelled the compaction, or the next read or
            # write will report the same problem.
            logger.warning("compaction ended early: %s", error)


def open_database(folder: Path, options: EngineOptions) -> Database:
    """Open or create the database in ``folder``, discarding a final log record that a power failure has torn.

    Raises:
        CorruptionError, OSError: See :class:`Database`.
    """
    try:
        return Database(folder, options)
    except CorruptionError:
        if not ends_torn(folder):
            raise
    logger.warning("dropped a torn record at the end of the log, probably caused by a power failure")
    return Database(folder, options, truncates_log=True)


class DatabaseView:
    """A view of the data at the time when ``iterator`` was created.

    An ordinary RocksDB iterator does not see later writes, so all reads of the view share this one iterator. A RocksDB
    snapshot would not work, because the iterators that the Python binding creates from a snapshot do see later writes.
    """

    def __init__(self, iterator: RdictIter, folder: str) -> None:
        self._iterator = iterator
        self._folder = folder
        # Identifies the scan that last moved the iterator. Any other scan must seek again.
        self._reader: object = None

    def get(self, key: bytes) -> bytes | None:
        row = next(self.rows(key, key + b"\x00"), None)
        return None if row is None else row[1]

    def rows(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield ``(key, record)`` with ``start <= key < end`` in key order. An ``end`` of None means no limit."""
        iterator, reader = self._iterator, object()
        while True:
            if self._reader is not reader:
                iterator.seek(start)
                self._reader = reader
            if not iterator.valid():
                break
            key = cast("bytes", iterator.key())
            if end is not None and key >= end:
                return
            record = cast("bytes", iterator.value())
            iterator.next()
            start = key + b"\x00"
            yield key, record
        # Check the status, because the binding's iterator stops at a corrupt block as if the data ended there.
        with translating(self._folder):
            iterator.status()


def _options(options: EngineOptions) -> Options:
    table_options = BlockBasedOptions()
    table_options.set_block_cache(Cache(options.tables_bytes))
    table_options.set_block_size(options.block_bytes)
    table_options.set_bloom_filter(_BLOOM_BITS, False)
    table_options.set_cache_index_and_filter_blocks(True)
    rocks_options = Options(raw_mode=True)
    rocks_options.create_if_missing(True)
    rocks_options.create_missing_column_families(True)
    rocks_options.set_block_based_table_factory(table_options)
    rocks_options.set_compression_type(getattr(DBCompressionType, options.compression)())
    rocks_options.set_write_buffer_size(options.memtable_bytes)
    rocks_options.set_max_write_buffer_number(_WRITE_BUFFERS)
    rocks_options.set_db_write_buffer_size(_WRITE_BUFFERS * options.memtable_bytes)
    # Limit the log's size. RocksDB keeps a log file until both column families have been flushed, and the metadata
    # memtable would take a long time to fill up.
    rocks_options.set_max_total_wal_size(_WRITE_BUFFERS * options.memtable_bytes)
    rocks_options.set_target_file_size_base(options.table_bytes)
    if options.max_memtable_bytes is not None:
        # A compaction must fit into the disk reserve. RocksDB's default is 25 tables.
        rocks_options.set_max_compaction_bytes(min(25 * options.table_bytes, 4 * options.max_memtable_bytes))
        rocks_options.set_manifest_preallocation_size(_MANIFEST_STEP_BYTES)
    rocks_options.set_max_bytes_for_level_base(options.level1_bytes)
    rocks_options.set_max_bytes_for_level_multiplier(float(options.level_ratio))
    rocks_options.set_level_zero_file_num_compaction_trigger(options.level0_runs)
    # Compact tables with many tombstones early, because deleted records use disk space until they are compacted.
    rocks_options.add_compact_on_deletion_collector_factory(0, 0, _DELETION_RATIO)
    rocks_options.set_ratelimiter(options.compaction_bytes_s, _RATE_PERIOD_US, _RATE_FAIRNESS)
    rocks_options.set_wal_recovery_mode(
        # If every acknowledged batch was fsynced, only the last record can be torn. Otherwise, a power failure can
        # corrupt anything after the last fsync, so recovery stops at the first invalid record.
        DBRecoveryMode.tolerate_corrupted_tail_records() if options.sync == "batch" else DBRecoveryMode.point_in_time()
    )
    rocks_options.set_keep_log_file_num(_LOG_FILES)
    rocks_options.set_max_log_file_size(_LOG_FILE_BYTES)
    rocks_options.set_stats_dump_period_sec(0)
    rocks_options.set_stats_persist_period_sec(0)
    return rocks_options
