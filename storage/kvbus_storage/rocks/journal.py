"""The write path of the RocksDB engine: queueing, commits, durability and handling of a full disk.

Applied changes wait in :attr:`RocksJournal.changes`, which overlays the database. A commit writes them atomically
together with the newest LSN, so a failed commit has nothing to roll back in the database. Any error other than a full
disk stops the journal permanently.
"""

from collections.abc import Callable, Iterable, Sequence

from kvbus.core.types import Lsn
from kvbus.errors import CorruptionError
from kvbus.ports.disk import Disk
from kvbus_storage.engine_state import EngineState
from kvbus_storage.format_error import FormatError
from kvbus_storage.log.format import RAFT_KINDS, Kind
from kvbus_storage.options import EngineOptions
from kvbus_storage.raft_log import do_nothing
from kvbus_storage.rocks.database import Database
from kvbus_storage.rocks.raft_store import KEY_BYTES, RaftStore

_LSN_KEY = b"lsn"


class RocksJournal(EngineState):
    """Queues batches and commits them to a database.

    Raises:
        CorruptionError: The node's metadata in the database is corrupt.
    """

    segment = 0

    def __init__(
        self,
        database: Database,
        disk: Disk,
        options: EngineOptions,
        *,
        clock: Callable[[], float],
        on_sync: Callable[[float], None] | None,
    ) -> None:
        last = Lsn(int.from_bytes(database.get_metadata(_LSN_KEY) or b"", "little"))
        super().__init__(disk, options, last, clock=clock, on_sync=on_sync)
        self._database = database
        try:
            self.raft = RaftStore(pair for pair in database.scan_metadata() if len(pair[0]) == KEY_BYTES)
        except FormatError as error:
            raise CorruptionError(str(error), database.folder, 0) from error
        # Uncommitted changes, which reads check before the database. None marks a deleted key.
        self.changes: dict[bytes, bytes | None] = {}
        self._undos: list[Callable[[], None]] = []
        # Whether there are Raft records that must be fsynced regardless of the durability setting.
        self._has_raft_records = False
        self._unflushed_since: float | None = None
        # An upper bound on the number of keys deleted since the last flush.
        self.tombstones = 0

    def is_old(self) -> bool:
        """Return whether the oldest unflushed write is old enough to trigger a flush."""
        since = self._unflushed_since
        return since is not None and self._clock() - since >= self.options.age_s(self.tombstones)

    def store(self, keys: Sequence[bytes], records: Iterable[bytes | None]) -> Callable[[], None]:
        """Stage ``records[i]`` at ``keys[i]``. Call :meth:`assign_lsn` or :meth:`add` to complete the batch.

        The returned undo callback does nothing, because a failed commit discards all staged changes.
        """
        self.changes.update(zip(keys, records, strict=True))
        return do_nothing

    def assign_lsn(self) -> Lsn:
        """Assign the next LSN to the staged batch."""
        self.applied_lsn = Lsn(self.applied_lsn + 1)
        return self.applied_lsn

    def add(self, kind: Kind, payload: bytes, undo: Callable[[], None]) -> Lsn:
        """Queue the change that a Raft log record describes. ``undo`` reverts that change in memory."""
        self.raft.touch(kind, payload)
        self._undos.append(undo)
        self._has_raft_records |= kind in RAFT_KINDS
        return self.assign_lsn()

    def commit(self) -> Lsn:
        """Write all queued batches, fsync if the durability setting requires it, and return ``durable_lsn``.

        Raises:
            ReadOnly: The disk is full. The queued batches have been rolled back.
            OSError: A write or an fsync failed. This is fatal.
        """
        if not self.running:
            self.raise_not_running()
        if self.applied_lsn > self.last_lsn:
            self._write(None)
        else:
            self.probe_free_space(self._has_space)
        if self.last_lsn > self.synced_lsn and (self._has_raft_records or self.is_sync_due()):
            self._sync()
        return self.durable_lsn

    def drop(self, start: bytes, end: bytes) -> Lsn:
        """Commit the queued batches, and then commit the deletion of all keys with ``start <= key < end``.

        Raises:
            ReadOnly, OSError: See :meth:`commit`. No keys were deleted.
        """
        self.check_writable()
        self.commit()
        lsn = self.assign_lsn()
        self._write((start, end))
        self.commit()
        return lsn

    def flush(self) -> bool:
        """Start a flush of RocksDB's memtables, and return whether it started."""
        try:
            self._database.flush()
        except OSError as error:
            self.handle_write_error(error)
            return False
        self._unflushed_since = None
        self.tombstones = 0
        return True

    def close(self) -> None:
        """Commit, fsync and close the database. Further calls are rejected."""
        try:
            if self.running:
                self.commit()
                self._sync()
        finally:
            self.running = False
            self._database.close()

    def _write(self, deleted_range: tuple[bytes, bytes] | None) -> None:
        assert self.synced_lsn <= self.last_lsn < self.applied_lsn, "a write has at least one new batch"
        metadata = self.raft.changes()
        metadata[_LSN_KEY] = self.applied_lsn.to_bytes(8, "little")
        try:
            size_bytes = self._database.write(self.changes, metadata, deleted_range)
        except OSError as error:
            self.handle_write_error(error)
            self._roll_back()
            raise self.read_only_error() from error
        self.record_written(size_bytes)
        self.raft.written()
        self.changes.clear()
        self._undos.clear()
        self.last_lsn = self.applied_lsn
        if self.options.sync != "batch":
            self.durable_lsn = self.last_lsn
        self._commit_count += 1
        if self._unflushed_since is None:
            self._unflushed_since = self._clock()

    def _roll_back(self) -> None:
        for undo in reversed(self._undos):
            undo()
        self._undos.clear()
        self.raft.rolled_back()
        self.changes.clear()
        self._failed_batches += self.applied_lsn - self.last_lsn
        self.applied_lsn = self.last_lsn

    def _has_space(self) -> bool:
        """Check for free disk space with a harmless write, which stores the current LSN again."""
        try:
            self._database.write({}, {_LSN_KEY: self.last_lsn.to_bytes(8, "little")})
        except OSError as error:
            self.handle_write_error(error)
            return False
        return True

    def _sync(self) -> None:
        self.sync_with(self._database.sync)
        self._has_raft_records = False
