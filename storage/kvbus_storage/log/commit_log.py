"""The writer of the commit log (write-ahead log), with group commit.

Batches are queued. A commit appends all of them with one write, and calls fsync if the durability setting requires it.

Invariants:

- If an append fails, its batches are rolled back in memory, so reads no longer see them.
- When ``commit`` returns, the log contains every batch up to ``applied_lsn``.
- Any error other than a full disk stops the engine permanently.
- A segment is fsynced before the next segment is created.
- A recovered segment is never appended to.
- While a background fsync of the log is in flight, batches are only queued. Every batch that has been written is
  therefore durable by the time an append can fail.

Source: FORMATS.md, "Log record".
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from errno import EFBIG

from kvbus.core.types import Lsn
from kvbus.errors import ReadOnly
from kvbus.ports.background_sync import Rollback
from kvbus.ports.disk import BLANK_NAME, LARGE_APPEND_BYTES, AppendFile, Disk
from kvbus_storage.disk_space import has_space, is_out_of_space
from kvbus_storage.engine_state import EngineState
from kvbus_storage.log.format import (
    HEADER_BYTES,
    RAFT_KINDS,
    RECORD_HEAD_BYTES,
    Kind,
    SegmentHeader,
    encode_record_head,
    segment_name,
)
from kvbus_storage.log.recovery import LogTail
from kvbus_storage.log.segment_file import FILL_STEP_BYTES, begin_segment, create_segment
from kvbus_storage.options import EngineOptions
from kvbus_storage.sync_queue import SyncQueue

_EARLY_WRITEBACK_BYTES = 64 << 10
"""The minimum size of a commit whose writeback is started before the fsync. Smaller commits gain nothing."""


class CommitLog(EngineState):
    """The commit log of one engine, open for appending after the recovered records.

    Attributes:
        segment: The number of the newest segment (log file).
        recycles_segments: True if preparing spares would save time. A *spare* is a recycled, zeroed file that is
            ready to become the next segment.
        sync_queue: The queue of background fsyncs.
        is_rotating: True while the log switches to a new segment in the background, until that segment is durable.
        rollback: Describes the first append that failed since this field was last cleared, or is None.
    """

    __slots__ = (
        "_carried_over_bytes",
        "_closed_sizes",
        "_disk",
        "_end",
        "_file",
        "_first_commit",
        "_first_lsn",
        "_has_large_commits",
        "_has_spare",
        "_is_closed",
        "_is_torn",
        "_opened_at",
        "_queue",
        "_sync_began_at",
        "_synced_end",
        "is_rotating",
        "queued_bytes",
        "recycles_segments",
        "rollback",
        "segment",
        "sync_queue",
    )

    def __init__(
        self,
        disk: Disk,
        options: EngineOptions,
        tail: LogTail,
        *,
        clock: Callable[[], float],
        on_sync: Callable[[float], None] | None,
    ) -> None:
        super().__init__(disk, options, tail.last_lsn, clock=clock, on_sync=on_sync)
        self._disk = disk
        # The kind, the payload and the undo callback of each queued batch. _queue[i] belongs to LSN last_lsn + 1 + i.
        self._queue: list[tuple[Kind, bytes, Callable[[], None]]] = []
        # The open segment's file. Its records end at offset _end, and it is fsynced up to _synced_end.
        self._file: AppendFile | None = None
        self.segment = tail.segment
        self._end = self._synced_end = tail.end
        self._opened_at = self._sync_began_at = self._synced_at
        # Maps the number of each live closed segment to its size.
        self._closed_sizes = dict(tail.segment_sizes)
        # Only batches after _first_lsn and bytes beyond _carried_bytes count towards the size and batch limits of the
        # open segment.
        self._first_lsn = tail.last_lsn
        self._carried_over_bytes = 0
        # Use spares only if the log is fsynced at every commit, because other logs gain nothing from preallocated
        # zeros.
        self.recycles_segments = options.sync == "batch"
        self._has_spare = False
        # The number of commits before the open segment, and whether those of the last closed one were large on average.
        self._first_commit: int = 0
        self._has_large_commits: bool = False
        self._is_closed = False
        # Whether the remains of a failed append follow the last record. The engine is read-only until they are gone.
        self._is_torn = False
        self.sync_queue = SyncQueue(self)
        self.is_rotating = False
        self.rollback: Rollback | None = None
        self.queued_bytes = 0

    def check_appendable(self) -> None:
        """Raise as :meth:`check_writable` does, but only if even a small record cannot be tried."""
        if not self.running or self._is_torn:
            self.check_writable()

    def add(self, kind: Kind, payload: bytes, undo: Callable[[], None]) -> Lsn:
        """Queue one record and return its LSN.

        The caller must call :meth:`check_writable` first, then change its in-memory state, and then call this method.
        ``undo`` reverts the in-memory change, and is called if the disk has no space for the record.
        """
        self._queue.append((kind, payload, undo))
        self.queued_bytes += RECORD_HEAD_BYTES + len(payload)
        self.applied_lsn = lsn = Lsn(self.applied_lsn + 1)
        return lsn

    def commit(self, during_writeback: Callable[[int], object] | None = None) -> Lsn:
        """Write all queued records, fsync if the durability setting requires it, and return the new ``durable_lsn``.

        Raft entries and hard state are fsynced regardless of the setting. ``during_writeback`` is called between the
        write and the fsync with the number of bytes written, so that its work overlaps with the writeback.

        Raises:
            ReadOnly: The disk is full. The queued batches have been rolled back.
            OSError: A write or an fsync failed. This is fatal.
        """
        if not self.running:
            self.raise_not_running()
        self.sync_queue.drain()
        size_bytes, has_raft_records = 0, False
        if self._queue:
            has_raft_records = self.options.sync != "batch" and any(kind in RAFT_KINDS for kind, _, _ in self._queue)
            size_bytes = self._write_queued()
        else:
            self.probe_free_space(self._has_space)
        is_due = has_raft_records or self.is_sync_due()
        if during_writeback is not None:
            if is_due and size_bytes >= _EARLY_WRITEBACK_BYTES and self._file is not None:
                with self.stopping_on_error():
                    self._file.begin_sync()
            during_writeback(size_bytes)
        if is_due:
            self.sync()
        return self.durable_lsn

    def begin_commit(self) -> int:
        """Write all queued records, start their fsync in the background, and return the number of bytes written.

        Call this only when no fsync of the log is in flight. If no segment is open, this call only starts a new
        segment, and the records stay queued. On a full disk, the records are rolled back and ``rollback`` is set.

        Raises:
            OSError: A write failed. This is fatal.
        """
        if not self._queue:
            self.probe_free_space(self._has_space)
            return 0
        assert self.synced_lsn == self.last_lsn, "no fsync of the log is in flight"
        assert not self.is_rotating, "no batch is written during a rotation"
        if self._file is None:
            if not self._open_next_in_background():
                self._roll_back(is_too_large=False)
            return 0
        try:
            size_bytes = self._write_queued()
        except ReadOnly:
            return 0
        self._sync_began_at = self._clock()
        self.sync_queue.submit(self._file.sync, self._on_synced)
        return size_bytes

    def _on_synced(self) -> None:
        self._synced_end = self._end
        self.record_sync(self._sync_began_at)
        if self.is_rotating:
            self._switch_segment()

    def _write_queued(self) -> int:
        """Write all queued records and return the number of bytes written."""
        assert self.applied_lsn - self.last_lsn == len(self._queue), "the queue has every unwritten batch"
        before = 0 if self._file is None else self._end
        try:
            self.append(self._queue)
        except OSError as error:
            self.handle_write_error(error)
            self._roll_back(is_too_large=error.errno == EFBIG)
            raise self.read_only_error() from error
        if not before:
            self._opened_at = self._clock()
        assert self.last_lsn == self.applied_lsn, "each batch is written with the LSN that it was given"
        self._commit_count += 1
        self._queue, self.queued_bytes = [], 0
        self.record_written(size_bytes := self._end - before)
        return size_bytes

    def append(self, batches: Sequence[tuple[Kind, bytes, object]]) -> None:
        """Append a record with the kind and payload of each batch in a single write. They receive the next LSNs.

        Raises:
            OSError: None of the records is part of the log, but the file may contain a partial write.
        """
        file = self._file or self._begin_segment()
        parts: list[bytes] = []
        offset = self._end
        lsn: int = self.last_lsn
        for kind, payload, _ in batches:
            lsn += 1
            parts += encode_record_head(self.segment, offset, lsn, self._synced_end, kind, payload), payload
            offset += RECORD_HEAD_BYTES + len(payload)
        file.append(b"".join(parts))
        self._end = offset
        self.last_lsn = Lsn(lsn)
        if self.options.sync != "batch":
            self.durable_lsn = self.last_lsn

    def _roll_back(self, *, is_too_large: bool) -> None:
        """Roll back the queued batches, and truncate any partial write after the last valid record."""
        self._truncate()
        assert self.synced_lsn == self.last_lsn, "the batches that survive a rollback are durable"
        assert self.applied_lsn - self.last_lsn == len(self._queue), "every unwritten batch is rolled back"
        for _, _, undo in reversed(self._queue):
            undo()
        self._failed_batches += len(self._queue)
        self._queue, self.queued_bytes = [], 0
        self.applied_lsn = self.last_lsn
        self.rollback = self.rollback or Rollback(self.durable_lsn, str(self.read_only_error()))
        if is_too_large and self.has_records:
            # This segment has reached the file size limit. Mark it as full, so that writes move to a new one.
            self._carried_over_bytes = -self.options.segment_bytes
        self._discard_spare()

    def _truncate(self) -> None:
        """Fsync the valid records, and remove what follows them. On btrfs, even that can fail for lack of space."""
        if self._file is None:
            return
        with self.stopping_on_error():
            self._sync_file()
        self.synced_lsn = self.durable_lsn = self.last_lsn
        self._is_torn = False
        try:
            self._file.cut_back(self._end)
        except OSError as error:
            self.handle_write_error(error)
            self._is_torn = True

    def release_fill(self) -> None:
        """Give back the space of the zeros that are preallocated in the open segment. No batch may be queued.

        Raises:
            OSError: The disk failed. This is fatal.
        """
        self._truncate()

    def sync(self) -> None:
        """Fsync all written records, regardless of the durability setting.

        Raises:
            OSError: The fsync failed. This is fatal.
        """
        self.sync_queue.drain()
        if self.last_lsn > self.synced_lsn:
            self.sync_with(self._sync_file)

    def _sync_file(self) -> None:
        if self._file is not None and self._synced_end < self._end:
            self._file.sync()
            self._synced_end = self._end

    def queue_segment(self) -> int:
        """Return the segment that will hold the queued batches. A segment closes only while none is queued."""
        is_closing = self.is_rotating and self._end > HEADER_BYTES
        return self.segment + (self._file is None or is_closing)

    @property
    def segment_bytes(self) -> int:
        """The size of the open segment, or 0 if no segment is open."""
        return self._end if self._file is not None else 0

    @property
    def has_records(self) -> bool:
        """Whether the open segment contains any records."""
        return self.segment_bytes > HEADER_BYTES

    @property
    def has_new_batches(self) -> bool:
        """Whether batches were written since the last rotation. Records that were carried over are not counted."""
        return self.last_lsn > self._first_lsn

    @property
    def is_segment_full(self) -> bool:
        """Whether the open segment is full. Records carried over from older segments are not counted."""
        return (
            (0 if self._file is None else self._end) - self._carried_over_bytes >= self.options.segment_bytes
            or self.last_lsn - self._first_lsn >= self.options.segment_batches
        )

    def is_old(self, *, has_closed: bool = False, tombstones: int = 0) -> bool:
        """Return whether the open segment, or the recovered closed segments, are old enough to be flushed.

        ``tombstones`` is the number of tombstones in those segments.
        """
        has_segment = self._file is not None or has_closed
        return has_segment and self._clock() - self._opened_at >= self.options.age_s(tombstones)

    def resume(self, lsn: Lsn, size_bytes: int) -> None:
        """Count recovered segments towards the size and batch limits of the open segment.

        The recovered segments have a total size of ``size_bytes`` and contain the batches after ``lsn``.
        """
        self._first_lsn, self._carried_over_bytes = lsn, -size_bytes

    def commit_carried_over(self) -> None:
        """Commit and fsync records that were copied from older segments so that those segments can be deleted.

        The copied records do not count towards the size and batch limits of the open segment.

        Raises:
            ReadOnly, OSError: See :meth:`commit`.
        """
        self.sync_queue.drain()
        before, before_lsn = self.segment_bytes, self.last_lsn
        self.commit()
        self.sync()
        self._carried_over_bytes += self.segment_bytes - before
        self._first_lsn = Lsn(self._first_lsn + self.last_lsn - before_lsn)

    def queue_carried_over(self, queue: Callable[[], object]) -> None:
        """Call ``queue``, which queues copies of records, and exempt the copies from the limits of the open segment."""
        before, before_lsn = self.queued_bytes, self.applied_lsn
        queue()
        self._carried_over_bytes += self.queued_bytes - before
        self._first_lsn = Lsn(self._first_lsn + self.applied_lsn - before_lsn)

    def begin_rotation(self) -> tuple[int, int]:
        """Rotate like :meth:`rotate`, but run all fsyncs in the background.

        ``is_rotating`` is true until those fsyncs have finished.
        """
        assert not self._queue, "a rotation begins with an empty queue"
        assert not self.is_rotating, "only one rotation is in progress"
        closed = self.segment, self._end
        self._carried_over_bytes, self._first_lsn, self._opened_at = 0, self.last_lsn, self._clock()
        self.is_rotating = True
        if self.synced_lsn == self.last_lsn:
            self._switch_segment()
        return closed

    def _switch_segment(self) -> None:
        self.release(keeps_fill=True)
        self._open_next_in_background()

    def _open_next_in_background(self) -> bool:
        """Create the next segment and start its fsync. Return False if the disk is full."""
        header = self._next_header()
        has_spare, self._has_spare, self.is_rotating = self._has_spare, False, False
        try:
            file, sync = create_segment(self._disk, header, has_spare=has_spare, fill_step_bytes=FILL_STEP_BYTES)
        except OSError as error:
            self.handle_write_error(error)
            self._discard_spare()
            return False
        self._opened_at = self._clock()
        self._file, self.segment, self.is_rotating = file, header.segment, True
        self._end = self._synced_end = HEADER_BYTES
        self.sync_queue.submit(sync, self._end_rotation)
        return True

    def _end_rotation(self) -> None:
        self.is_rotating = False

    def rotate(self) -> tuple[int, int]:
        """Close the open segment, open the next one, and return the closed segment's number and end offset.

        The queue must be empty. The closed segment gets no SEAL record, because the next segment's header records where
        the closed segment ends. The closed segment also keeps its preallocated zeros, because a flush will soon delete
        the file. If the disk is full, the next segment is not created until it is needed.

        Raises:
            OSError: A write or an fsync failed. This is fatal.
        """
        assert not self._queue, "a rotation begins with an empty queue"
        self._sync_to_end()
        self.release(keeps_fill=True)
        self._carried_over_bytes, self._first_lsn = 0, self.last_lsn
        closed = self.segment, self._end
        self._open_next()
        self._opened_at = self._clock()
        return closed

    def ensure_segment(self) -> bool:
        """Open the next segment unless one is open or the disk is full, and return whether a segment is open.

        Raises:
            OSError: A write or an fsync failed. This is fatal.
        """
        return self._file is not None or (not self._disk_full_message and self._open_next())

    def _open_next(self) -> bool:
        try:
            self._begin_segment()
        except OSError as error:
            self.handle_write_error(error)
            self._discard_spare()
            return False
        return True

    def _next_header(self) -> SegmentHeader:
        """Return the header of the next segment. Recovery treats the log up to that header as durable."""
        assert self._file is None, "only one segment is open"
        assert (self._synced_end, self.synced_lsn) == (self._end, self.last_lsn), "the previous segment is durable"
        return SegmentHeader(self.segment + 1, self._end, self.last_lsn)

    def _begin_segment(self) -> AppendFile:
        header = self._next_header()
        has_spare, self._has_spare = self._has_spare, False
        fill_step_bytes = FILL_STEP_BYTES if self.options.sync == "batch" else 0
        self._file = begin_segment(self._disk, header, has_spare=has_spare, fill_step_bytes=fill_step_bytes)
        self.segment = header.segment
        self._end = self._synced_end = HEADER_BYTES
        return self._file

    def seal(self, *, requires_seal: bool = False) -> None:
        """Append a SEAL record, which marks the end of a segment, and then fsync and close the open segment.

        The queue must be empty. The call does nothing if no segment is open.

        On a full disk, the SEAL record is omitted unless ``requires_seal`` is true. Omitting the record is safe because
        the next segment's header records where this segment ends.

        Raises:
            OSError: A write or an fsync failed. This is fatal, with one exception: ``requires_seal`` is true and the
                disk had no space for the SEAL record.
        """
        if self._file is None:
            return
        self._sync_to_end()
        head = encode_record_head(self.segment, self._end, self.last_lsn, self._synced_end, Kind.SEAL, b"")
        try:
            if not self._is_torn or requires_seal:
                self._file.append(head)
                self._end += len(head)
        except OSError as error:
            if requires_seal:
                raise
            if not is_out_of_space(error):
                self.stop(error)
                raise
            self._truncate()
        self._sync_to_end()
        self.release()

    def _sync_to_end(self) -> None:
        self.sync_queue.drain()
        with self.stopping_on_error():
            self._sync_file()
        self.synced_lsn = self.durable_lsn = self.last_lsn

    def release(self, *, keeps_fill: bool = False) -> None:
        """Close the open segment without a SEAL record. If ``keeps_fill`` is true, its preallocated zeros are kept."""
        if self._file is not None:
            self._file.close(keeps_fill=keeps_fill)
            self._file = None
            self._closed_sizes[self.segment] = self._end
            self._has_large_commits = self._end > LARGE_APPEND_BYTES * max(self._commit_count - self._first_commit, 1)
            self._first_commit = self._commit_count

    def continue_after(self, tail: LogTail) -> None:
        """Continue after a rewrite of the log, which ends at ``tail``."""
        assert self._file is None, "the log was sealed before the rewrite"
        assert not self._queue, "the rewrite has used the next LSNs"
        self.segment, self._closed_sizes = tail.segment, dict(tail.segment_sizes)
        self._end = self._synced_end = tail.end
        self.applied_lsn = self.last_lsn = self.durable_lsn = self.synced_lsn = self._first_lsn = tail.last_lsn

    def forget_segments_before(self, base: int) -> None:
        assert base <= self.segment, "the newest segment is never deleted"
        self._closed_sizes = {segment: size for segment, size in self._closed_sizes.items() if segment >= base}

    @property
    def next_spare(self) -> int | None:
        """The number of the next segment if a spare file should be prepared for that segment, or None.

        A spare is already filled with zeros, which saves the log from writing them during commits. Large commits
        need no zeros.
        """
        has_room = not (self._disk_full_message or self.reserve.is_low)
        is_wanted = self.recycles_segments and not self._has_spare and not self._has_large_commits
        return self.segment + 1 if is_wanted and has_room else None

    def adopt_spare(self, segment: int) -> None:
        """Adopt the spare file that was prepared for ``segment``, unless that segment has already been started."""
        if self._disk_full_message:
            self._discard_spare()
        else:
            self._has_spare = segment > self.segment

    def _discard_spare(self) -> None:
        """Try to delete the unused files of the next segment, ignoring errors."""
        self._has_spare = False
        for name in (segment_name(self.segment + 1), BLANK_NAME):
            with suppress(OSError):
                self._disk.remove(name)

    def _has_space(self) -> bool:
        # The header of the next segment also keeps recovery from reading the remains of a failed append.
        if self._is_torn and (self._file is not None or self._open_next()):
            self._truncate()
        with self.stopping_on_error():
            return not self._is_torn and has_space(self._disk, self.reserve.size_bytes)

    @property
    def tail(self) -> LogTail:
        """The current end of the log."""
        sizes = self._closed_sizes | ({self.segment: self._end} if self._file is not None else {})
        return LogTail(segment=self.segment, end=self._end, last_lsn=self.last_lsn, segment_sizes=sizes)

    def stats(self) -> dict[str, int]:
        """Return gauges and counters. Times are in microseconds, and ``read_only`` is 0 or 1."""
        tail = self.tail
        return {"log_bytes": tail.log_bytes, "log_segments": tail.segment_count} | super().stats()

    def close(self) -> None:
        """Commit, seal the log and close its files. Further calls are rejected, but closing is idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        try:
            if self.running:
                self.commit()
        finally:
            try:
                if self._failure is None:
                    self.seal()
            finally:
                self.running = False
                self.release()
                self._discard_spare()
