"""The commit log: batches are queued, written with one write a commit, and synced where that is asked for.

Rules: memory never shows what the log refused (a failed append is taken back); the log holds everything up to
``applied_lsn`` once ``commit`` has returned; an error other than a full disk stops the engine for good. A segment is
synced before the next one begins, and no recovered one is appended to.

Source: FORMATS.md, "Log record".
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from errno import EFBIG

from kvbus.core.types import Lsn
from kvbus.ports.disk import BLANK_NAME, AppendFile, Disk
from kvbus_storage.disk_space import has_space, is_lack_of_space
from kvbus_storage.engine_state import EngineState
from kvbus_storage.log.format import (
    HEADER_BYTES,
    RECORD_HEAD_BYTES,
    VOTES,
    Kind,
    SegmentHeader,
    encode_record_head,
    segment_name,
)
from kvbus_storage.log.recovery import LogTail
from kvbus_storage.log.segment_file import FILL_STEP_BYTES, begin_segment
from kvbus_storage.options import EngineOptions

_WRITTEN_AHEAD_BYTES = 64 << 10
"""For a smaller commit it costs more than it saves to have the disk begin before the sync."""


class CommitLog(EngineState):
    """The log of one engine, open for appending after what was recovered; ``segment`` is the newest one's number.

    ``makes_spares`` says whether a blank file for the next segment would save time.
    """

    __slots__ = (
        "_carried_bytes",
        "_closed_sizes",
        "_disk",
        "_end",
        "_file",
        "_first_lsn",
        "_has_spare",
        "_is_closed",
        "_kinds",
        "_opened_at",
        "_payloads",
        "_synced_end",
        "_undos",
        "makes_spares",
        "segment",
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
        super().__init__(options, tail.last_lsn, clock=clock, on_sync=on_sync)
        self._disk = disk
        # Queued: _kinds[i], _payloads[i] and _undos[i] belong to LSN last_lsn + 1 + i.
        self._kinds: list[Kind] = []
        self._payloads: list[bytes] = []
        self._undos: list[Callable[[], None]] = []
        # The newest segment's file while it is open, where its records end, and up to where it is synced.
        self._file: AppendFile | None = None
        self.segment = tail.segment
        self._end = self._synced_end = tail.end
        self._opened_at = self._synced_at
        # Bytes of each closed segment that counts, by its number.
        self._closed_sizes = dict(tail.segment_sizes)
        # What makes the open segment full begins after this batch, and after so many of its bytes.
        self._first_lsn = tail.last_lsn
        self._carried_bytes = 0
        # Only a log that is synced at every commit gains from zeros ahead of its tail.
        self.makes_spares = options.sync == "batch"
        self._has_spare = False
        self._is_closed = False

    def add(self, kind: Kind, payload: bytes, undo: Callable[[], None]) -> Lsn:
        """Queue one record; the caller has called :meth:`check_writable` before it changed its memory.

        ``undo`` takes that change back, and is called if the disk has no free space for the record.
        """
        self._kinds.append(kind)
        self._payloads.append(payload)
        self._undos.append(undo)
        self.applied_lsn = Lsn(self.applied_lsn + 1)
        return self.applied_lsn

    def commit(self, meanwhile: Callable[[int], object] | None = None) -> Lsn:
        """Write and, as the durability setting says, sync all that is queued; return the new ``durable_lsn``.

        What a Raft group may never forget is synced whatever the setting says. ``meanwhile`` is called with the bytes
        that were written, while the disk begins with them.

        Raises:
            ReadOnly: the disk is full; what was queued has been taken back.
            OSError: a write or a sync failed; fatal.
        """
        if not self.running:
            self.refuse()
        size_bytes, votes = 0, False
        if self._payloads:
            votes = self._options.sync != "batch" and not VOTES.isdisjoint(self._kinds)
            size_bytes = self._write_queued()
        else:
            self.look_for_space(self._has_space)
        is_due = votes or self.is_sync_due()
        if meanwhile is not None:
            if is_due and size_bytes >= _WRITTEN_AHEAD_BYTES and self._file is not None:
                with self.stopping_on_error():
                    self._file.begin_sync()
            meanwhile(size_bytes)
        if is_due:
            self.sync()
        return self.durable_lsn

    def _write_queued(self) -> int:
        """Write all that is queued; return how many bytes it takes."""
        before = self.segment_bytes
        try:
            self.append(self._kinds, self._payloads)
        except OSError as error:
            self.survive(error)
            self._take_back(is_too_large=error.errno == EFBIG)
            raise self.refusal() from error
        if not before:
            self._opened_at = self._clock()
        self._commits += 1
        self._clear_queue()
        return self._end - before

    def append(self, kinds: Sequence[Kind], payloads: Sequence[bytes]) -> None:
        """Write a record for each of ``payloads`` with a single write; they take the next LSNs.

        Raises:
            OSError: nothing of it counts, and the file may hold a part of it.
        """
        file = self._file or self._begin_segment()
        parts: list[bytes] = []
        offset, segment, synced = self._end, self.segment, self._synced_end
        lsn: int = self.last_lsn
        for kind, payload in zip(kinds, payloads, strict=True):
            lsn += 1
            parts.append(encode_record_head(segment, offset, lsn, synced, kind, payload))
            parts.append(payload)
            offset += RECORD_HEAD_BYTES + len(payload)
        file.append(b"".join(parts))
        self._end = offset
        self.last_lsn = Lsn(lsn)

    def _take_back(self, *, is_too_large: bool) -> None:
        """Drop what was queued, and what a failed append may have left of it after the last good record."""
        self._cut_back()
        for undo in reversed(self._undos):
            undo()
        self._failed_batches += len(self._payloads)
        self._clear_queue()
        self.applied_lsn = self.last_lsn
        if is_too_large and self.has_records:
            # The next segment has space, where this one may not grow any more: it is full.
            self._carried_bytes = -self._options.segment_bytes
        self._give_up_spare()

    def _cut_back(self) -> None:
        if self._file is not None:
            with self.stopping_on_error():
                self._file.cut_back(self._end)
            self._synced_end = self._end
            self.synced_lsn = self.last_lsn

    def _clear_queue(self) -> None:
        self._kinds.clear()
        self._payloads.clear()
        self._undos.clear()

    def sync(self) -> None:
        """Sync what is written now, whatever the durability setting says.

        Raises:
            OSError: the sync failed; fatal.
        """
        if self.last_lsn > self.synced_lsn:
            self.sync_with(self._sync_file)

    def _sync_file(self) -> None:
        if self._file is not None and self._synced_end < self._end:
            self._file.sync()
            self._synced_end = self._end

    @property
    def segment_bytes(self) -> int:
        """Bytes in the open segment; 0 when none is open."""
        return self._end if self._file is not None else 0

    @property
    def has_records(self) -> bool:
        """Whether anything was written to the open segment."""
        return self.segment_bytes > HEADER_BYTES

    @property
    def is_segment_full(self) -> bool:
        """Whether the open segment is full; what was only carried over from older ones does not count."""
        options = self._options
        return (
            self.segment_bytes - self._carried_bytes >= options.segment_bytes
            or self.last_lsn - self._first_lsn >= options.segment_batches
        )

    def is_old(self, *, has_closed: bool = False, removals: int = 0) -> bool:
        """Say whether the open segment, or closed ones that a start has found, are old enough to be flushed.

        ``removals`` is the number of removed keys in them.
        """
        has_segment = self._file is not None or has_closed
        return has_segment and self._clock() - self._opened_at >= self._options.age_s(removals)

    def resume(self, lsn: Lsn, size_bytes: int) -> None:
        """Count ``size_bytes`` of closed segments, with batches after ``lsn``, as if they were in the open one."""
        self._first_lsn, self._carried_bytes = lsn, -size_bytes

    def carry(self) -> None:
        """Commit and sync what older segments hold and was queued anew; it does not make the open segment full.

        Raises:
            ReadOnly, OSError: as :meth:`commit`.
        """
        before, before_lsn = self.segment_bytes, self.last_lsn
        self.commit()
        self.sync()
        self._carried_bytes += self.segment_bytes - before
        self._first_lsn = Lsn(self._first_lsn + self.last_lsn - before_lsn)

    def turn(self) -> tuple[int, int]:
        """Close the open segment, open the next one, and return the closed one's number and end; nothing may be queued.

        It gets no mark: the next segment's header says where it ends, and a flush will soon remove it, with the zeros
        ahead of its tail. On a full disk the next segment waits until somebody needs it.

        Raises:
            OSError: a write or a sync failed; fatal.
        """
        self._sync_to_end()
        self.release(keeps_fill=True)
        self._carried_bytes, self._first_lsn = 0, self.last_lsn
        closed = self.segment, self._end
        self._open_next()
        self._opened_at = self._clock()
        return closed

    def ensure_segment(self) -> bool:
        """Open the next segment if none is open and there may be free space for it; say whether one is open.

        Raises:
            OSError: a write or a sync failed; fatal.
        """
        return self._file is not None or (not self._full and self._open_next())

    def _open_next(self) -> bool:
        try:
            self._begin_segment()
        except OSError as error:
            self.survive(error)
            self._give_up_spare()
            return False
        return True

    def _begin_segment(self) -> AppendFile:
        header = SegmentHeader(self.segment + 1, self._end, self.last_lsn)
        has_spare, self._has_spare = self._has_spare, False
        fill_step_bytes = FILL_STEP_BYTES if self._options.sync == "batch" else 0
        self._file = begin_segment(self._disk, header, has_spare=has_spare, fill_step_bytes=fill_step_bytes)
        self.segment = header.segment
        self._end = self._synced_end = HEADER_BYTES
        return self._file

    def seal(self, *, needs_mark: bool = False) -> None:
        """Close the open segment, synced and with a mark at its end, if there is one. Nothing may be queued.

        On a full disk it goes without, unless it ``needs_mark``: the next segment's header says where this one ends.

        Raises:
            OSError: a write or a sync failed; fatal, unless there is no free space for a mark that it needs.
        """
        if self._file is None:
            return
        self._sync_to_end()
        head = encode_record_head(self.segment, self._end, self.last_lsn, self._synced_end, Kind.SEAL, b"")
        try:
            self._file.append(head)
            self._end += len(head)
        except OSError as error:
            if needs_mark:
                raise
            if not is_lack_of_space(error):
                self.stop(error)
                raise
            self._cut_back()
        self._sync_to_end()
        self.release()

    def _sync_to_end(self) -> None:
        with self.stopping_on_error():
            self._sync_file()
        self.synced_lsn = self.last_lsn

    def release(self, *, keeps_fill: bool = False) -> None:
        """Close the open segment as it is, with or without the zeros ahead of its tail."""
        if self._file is not None:
            self._file.close(keeps_fill=keeps_fill)
            self._file = None
            self._closed_sizes[self.segment] = self._end

    def forget(self, base: int) -> None:
        """Count no more than the segments from ``base`` on."""
        self._closed_sizes = {segment: size for segment, size in self._closed_sizes.items() if segment >= base}

    @property
    def wanted_spare(self) -> int | None:
        """The number of the next segment, where a blank file for it would save time, as zeros are written anyway."""
        return self.segment + 1 if self.makes_spares and not self._has_spare and not self._full else None

    def take_spare(self, segment: int) -> None:
        """Use the blank file that is there for ``segment``, unless that has begun, in this file or in another one."""
        if self._full:
            self._give_up_spare()
        else:
            self._has_spare = segment > self.segment

    def _give_up_spare(self) -> None:
        """Remove what there may be of the next segment, which nobody uses yet, as far as that is possible."""
        self._has_spare = False
        for name in (segment_name(self.segment + 1), BLANK_NAME):
            with suppress(OSError):
                self._disk.remove(name)

    def _has_space(self) -> bool:
        with self.stopping_on_error():
            return has_space(self._disk)

    @property
    def tail(self) -> LogTail:
        """Where the log ends now."""
        sizes = self._closed_sizes | ({self.segment: self._end} if self._file is not None else {})
        return LogTail(segment=self.segment, end=self._end, last_lsn=self.last_lsn, segment_sizes=sizes)

    def stats(self) -> dict[str, int]:
        """Return gauges and counters; times in microseconds, ``read_only`` 0 or 1."""
        tail = self.tail
        return {"log_bytes": tail.log_bytes, "log_segments": tail.segment_count} | super().stats()

    def close(self) -> None:
        """Commit, seal the log, release the files and take no more calls; a second close does nothing."""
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
                self._give_up_spare()
