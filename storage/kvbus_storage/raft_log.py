"""The Raft groups' logs, which are stored in the engine's commit log.

During replay, a RAFT_ENTRY record replaces the group's entries from the record's first index onwards.

Before a segment (a file of the commit log) is deleted, each group with records in that segment is written to the commit
log again. The new records contain the group's state, all unapplied entries, and the newest applied entries up to a size
limit. No unapplied entry may be omitted, because replaying the new RAFT_ENTRY record discards any entries after those
that it contains. Older applied entries need no copy on disk, because their writes are already in the stored data. These
entries remain in memory, so that they can be sent to lagging replicas. If the engine has an archive
(:mod:`.raft_archive`), it receives the entries that such replicas need before they leave the commit log or the memory.

Source: FORMATS.md, "Log record"; the interface, :mod:`kvbus.ports.raft_log`.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Protocol

from kvbus.core.types import Lsn
from kvbus.ports.raft_log import HardState
from kvbus.store.disk_reserve import DiskReserve
from kvbus_storage.log.format import Kind, LogRecord
from kvbus_storage.log.payload import (
    RaftState,
    decode_applied,
    decode_entries,
    decode_state,
    encode_applied,
    encode_entries,
    encode_state,
)
from kvbus_storage.log.references import MIN_REFERENCED_BYTES, encode_references
from kvbus_storage.raft_archive import RaftArchive
from kvbus_storage.raft_group import GroupLog

logger = logging.getLogger(__name__)

_CARRY_OVER_BYTES = 4 << 20
"""The total size of the applied entries that are logged again before old segments are deleted.

The limit is shared by all groups. It exists because the event loop blocks while the entries are written.
"""
_ENTRY_BYTES = 64
"""The overhead that is counted for each entry in addition to its payload."""


class RecoveredRaft:
    """The Raft groups that are rebuilt by replaying the log."""

    def __init__(self, applied: Mapping[int, int]) -> None:
        self.groups: dict[int, GroupLog] = {}
        self.lost_votes = False
        for number, index in applied.items():
            self._group(number).applied = index

    def replay(self, record: LogRecord, segment: int) -> None:
        """Replay one log record, if it concerns a Raft group.

        Raises:
            FormatError: The payload does not match the record type.
        """
        if record.kind == Kind.RAFT_ENTRY:
            decoded = decode_entries(record.payload)
            group = self._touch(decoded.group, segment)
            retained = decoded.first - group.offset - 1
            if not 0 <= retained <= len(group.entries):
                # The preceding entries were in a deleted segment. That is harmless, because the group was written to
                # the commit log again and the replay will reach that copy later.
                group.offset, group.offset_term, retained = decoded.first - 1, 0, 0
            group.terms[retained:] = decoded.terms
            group.entries[retained:] = decoded.entries
        elif record.kind == Kind.RAFT_STATE:
            state = decode_state(record.payload)
            group = self._touch(state.group, segment)
            if state.is_forgotten:
                del self.groups[state.group]
                return
            group.state = HardState(state.term, state.vote)
            is_other_branch = state.offset == group.offset and group.offset_term not in (0, state.offset_term)
            if state.offset < group.offset or is_other_branch:
                group.terms, group.entries = [], []
            if state.offset <= group.offset:
                group.offset, group.offset_term = state.offset, state.offset_term
            _trim(group, state.offset, state.offset_term)
        elif record.kind == Kind.APPLIED:
            applied = decode_applied(record.payload)
            self._group(applied.group).applied = applied.last

    def applied(self) -> dict[int, int]:
        """Return the applied index of each group that has one."""
        return {number: group.applied for number, group in self.groups.items() if group.applied}

    def records(self) -> Iterator[tuple[Kind, bytes]]:
        """Yield log records that reproduce the state of all groups."""
        for number, group in self.groups.items():
            yield from _records(number, group)
            if group.applied:
                yield Kind.APPLIED, encode_applied(number, group.applied, (), ())

    def detect_lost_records(self) -> None:
        """Set ``lost_votes`` if the replay proves that durable records are missing from the end of the commit log.

        The flag means that this node may have lost Raft entries or the record of votes that it cast. A flush writes
        each group's Raft log again before it removes old segments. If those new records are lost, the loss shows in one
        of two ways. Either a group's Raft log lacks its beginning, or its last index is below the applied index.
        """
        for number, group in self.groups.items():
            lacks_beginning = bool(group.offset and not group.offset_term)
            if lacks_beginning:
                group.offset, group.terms, group.entries = 0, [], []
            if lacks_beginning or group.applied > group.last:
                self.lost_votes = True
                logger.warning("Raft group %d has lost log entries; the other replicas will rebuild it", number)

    def _touch(self, number: int, segment: int) -> GroupLog:
        group = self._group(number)
        group.oldest_segment = segment if group.oldest_segment is None else min(group.oldest_segment, segment)
        return group

    def _group(self, number: int) -> GroupLog:
        return self.groups.setdefault(number, GroupLog())


class RaftJournal(Protocol):
    """The destination of Raft log records, which is an engine's write-ahead log."""

    reserve: DiskReserve

    @property
    def segment(self) -> int:
        """The newest segment's number."""
        ...

    def check_writable(self) -> None:
        """Raise an error if the engine does not accept writes."""
        ...

    def add(self, kind: Kind, payload: bytes, undo: Callable[[], None]) -> Lsn:
        """Queue one record. ``undo`` reverts the corresponding in-memory change."""
        ...


class SegmentRaftLog:
    """A :class:`~kvbus.ports.raft_log.RaftLog` that is stored in an engine's write-ahead log.

    ``store`` applies the writes of committed entries to the engine's memory, and returns a function that undoes them.
    ``queue_segment`` returns the segment in which the queued records will be written. With it, the records of applied
    entries refer to large values in those entries.
    """

    def __init__(
        self,
        journal: RaftJournal,
        recovered: RecoveredRaft,
        *,
        store: Callable[[Sequence[bytes], Sequence[bytes]], Callable[[], None]],
        archive: RaftArchive | None = None,
        queue_segment: Callable[[], int] | None = None,
    ) -> None:
        self._queue_segment = queue_segment
        self._journal = journal
        self._groups = recovered.groups
        self.lost_votes = recovered.lost_votes
        self._store = store
        self.entry_archive = archive
        if archive is not None:
            for group in archive.groups():
                archive.reconcile(group, self._get(group))

    @property
    def archive_bytes(self) -> int:
        """The disk space that the archive uses."""
        return 0 if self.entry_archive is None else self.entry_archive.size_bytes

    def unapplied_bytes(self) -> int:
        """Return the size of all entries that have not been applied yet."""
        return sum(sum(map(len, log.entries[max(log.applied - log.offset, 0) :])) for log in self._groups.values())

    def groups(self) -> list[int]:
        return sorted(number for number, group in self._groups.items() if not group.is_empty())

    def hard_state(self, group: int) -> HardState:
        return self._get(group).state

    def save_hard_state(self, group: int, state: HardState) -> Lsn:
        log = self._get_for_write(group)
        before = log.state

        def undo() -> None:
            log.state = before

        log.state = state
        return self._add_state(group, log, undo)

    def first_index(self, group: int) -> int:
        return self._get(group).offset + 1

    def last_index(self, group: int) -> int:
        return self._get(group).last

    def term(self, group: int, index: int) -> int:
        log = self._get(group)
        position = index - log.offset
        if not 0 <= position <= len(log.terms):
            raise IndexError(f"group {group} keeps entries {log.offset + 1} to {log.last}, not {index}")
        return log.terms[position - 1] if position else log.offset_term

    def entries(self, group: int, first: int, last: int) -> list[bytes]:
        log = self._get(group)
        if first <= log.offset or last > log.last:
            raise IndexError(f"group {group} keeps entries {log.offset + 1} to {log.last}, not {first} to {last}")
        return log.entries[first - log.offset - 1 : last - log.offset]

    def append(self, group: int, first: int, terms: Sequence[int], entries: Sequence[bytes]) -> Lsn:
        if len(terms) != len(entries):
            raise ValueError(f"{len(terms)} terms, {len(entries)} entries")
        log = self._get_for_write(group)
        retained = first - log.offset - 1
        is_at_end = retained == len(log.entries)
        if first <= log.applied or not (is_at_end or 0 <= retained < len(log.entries)):
            lowest = max(log.offset, log.applied) + 1
            raise IndexError(f"group {group} can append at indexes {lowest} to {log.last + 1}, not at {first}")
        assert first > log.memory_only_index, "an append never replaces a memory-only entry"
        if is_at_end:
            undo = partial(_replace_tail, log, retained, (), ())
            log.terms += terms
            log.entries += entries
        else:
            undo = partial(_replace_tail, log, retained, log.terms[retained:], log.entries[retained:])
            _replace_tail(log, retained, terms, entries)
        payload = encode_entries(group, first, terms, entries)
        if len(payload) > MIN_REFERENCED_BYTES and self._queue_segment is not None:
            segment = self._queue_segment()
            if log.referable is None or log.referable[0] != segment:
                log.referable = segment, first
        return self._journal.add(Kind.RAFT_ENTRY, payload, undo)

    def trim(self, group: int, index: int, term: int) -> Lsn:
        log = self._get_for_write(group)
        before = log.offset, log.offset_term, log.memory_only_index, list(log.terms), list(log.entries)

        def undo() -> None:
            log.offset, log.offset_term, log.memory_only_index, log.terms, log.entries = before

        if self.entry_archive is not None:
            self.entry_archive.save(group, log, index)
        _trim(log, index, term)
        if self.entry_archive is not None:
            self.entry_archive.reconcile(group, log)
        return self._add_state(group, log, undo)

    def forget(self, group: int) -> Lsn:
        log = self._get_for_write(group)

        def undo() -> None:
            self._groups[group] = log

        del self._groups[group]
        if self.entry_archive is not None:
            self.entry_archive.forget(group)
        return self._journal.add(Kind.RAFT_STATE, encode_state(RaftState(group, 0, 0, 0, 0, True)), undo)

    def applied_index(self, group: int) -> int:
        log = self._groups.get(group)
        return 0 if log is None else log.applied

    def apply(self, group: int, index: int, keys: Sequence[bytes], records: Sequence[bytes]) -> Lsn:
        log = self._get(group)
        if index <= log.applied:
            raise IndexError(f"group {group} has applied up to {log.applied}; index {index} must be higher")
        writable = self._get_for_write(group)
        rollback, before = self._store(keys, records), writable.applied

        def undo() -> None:
            assert writable.applied == index, "batches are rolled back newest first"
            rollback()
            writable.applied = before

        writable.applied = index
        if writable.referable and (payload := self._references(group, before, keys, records)):
            return self._journal.add(Kind.APPLIED_REFS, payload, undo)
        return self._journal.add(Kind.APPLIED, encode_applied(group, index, keys, records), undo)

    def _references(self, group: int, before: int, keys: Sequence[bytes], records: Sequence[bytes]) -> bytes | None:
        """Return an APPLIED_REFS payload for the entries after ``before`` that have just been applied, if it helps."""
        log = self._groups[group]
        assert log.referable is not None
        assert self._queue_segment is not None
        segment, first = log.referable
        if segment != self._queue_segment() or max(map(len, records), default=0) < MIN_REFERENCED_BYTES:
            return None
        skipped = max(first - 1, before, log.offset) - log.offset
        entries = log.entries[skipped : max(log.applied - log.offset, 0)]
        return encode_references(group, log.applied, keys, records, log.offset + skipped + 1, entries)

    def applied(self) -> dict[int, int]:
        """Return the applied index of each group that has one."""
        return {number: group.applied for number, group in self._groups.items() if group.applied}

    def carry_over_before(self, base: int) -> bool:
        """Queue copies of the Raft records that are still needed from the segments before ``base``.

        Return True if any copies were queued.
        """
        affected = {
            number: group
            for number, group in self._groups.items()
            if group.oldest_segment is not None and group.oldest_segment < base
        }
        assert not affected or base <= self._journal.segment, "the copies go to a segment that is retained"
        max_bytes = min(_CARRY_OVER_BYTES, self._journal.reserve.size_bytes // 32 or _CARRY_OVER_BYTES)
        for number, group in affected.items():
            memory_only_index = _carry_over_start(group, max_bytes // len(affected))
            # Queue the copies even if the engine is read-only. On a full disk, only a flush can free space, and the
            # flush needs these copies.
            undo = partial(_set_logged, group, group.oldest_segment, group.memory_only_index)
            _set_logged(group, self._journal.segment, memory_only_index)
            if self.entry_archive is not None:
                self.entry_archive.save(number, group, memory_only_index)
            for kind, payload in _records(number, group):
                self._journal.add(kind, payload, undo)
        return bool(affected)

    def _get(self, number: int) -> GroupLog:
        return self._groups.get(number) or GroupLog()

    def _get_for_write(self, number: int) -> GroupLog:
        self._journal.check_writable()
        group = self._groups.get(number)
        if group is None:
            group = self._groups[number] = GroupLog()
        if group.oldest_segment is None:
            group.oldest_segment = self._journal.segment
        return group

    def _add_state(self, number: int, group: GroupLog, undo: Callable[[], None]) -> Lsn:
        return self._journal.add(Kind.RAFT_STATE, _encode_state(number, group), undo)


def do_nothing() -> None:
    """Serve as the undo callback of a record that changed nothing in memory."""


def _replace_tail(group: GroupLog, retained: int, terms: Sequence[int], entries: Sequence[bytes]) -> None:
    group.terms[retained:], group.entries[retained:], group.referable = terms, entries, None


def _set_logged(group: GroupLog, oldest_segment: int | None, memory_only_index: int) -> None:
    group.oldest_segment, group.memory_only_index = oldest_segment, memory_only_index


def _carry_over_start(group: GroupLog, max_bytes: int) -> int:
    """Return the index after which entries are copied, so that the applied entries among them fit in ``max_bytes``."""
    index, lowest = min(group.applied, group.last), max(group.memory_only_index, group.offset)
    while index > lowest:
        max_bytes -= len(group.entries[index - group.offset - 1]) + _ENTRY_BYTES
        if max_bytes < 0:
            break
        index -= 1
    return max(index, lowest)


def _trim(group: GroupLog, index: int, term: int) -> None:
    if index <= group.offset:
        return
    skipped = index - group.offset
    if skipped <= len(group.entries) and group.terms[skipped - 1] == term:
        del group.terms[:skipped], group.entries[:skipped]
    else:
        group.terms, group.entries, group.memory_only_index = [], [], 0
    group.offset, group.offset_term = index, term


def _records(number: int, group: GroupLog) -> Iterator[tuple[Kind, bytes]]:
    """Yield log records that reproduce a group, except for its applied index and its memory-only entries.

    A RAFT_ENTRY record is yielded even if there are no entries. The empty record is needed because a replay that starts
    in the middle of the commit log may read entries that the group later discarded. Replaying the empty record removes
    those entries.
    """
    yield Kind.RAFT_STATE, _encode_state(number, group)
    skipped = max(0, group.memory_only_index - group.offset)
    entries = encode_entries(number, group.offset + skipped + 1, group.terms[skipped:], group.entries[skipped:])
    yield Kind.RAFT_ENTRY, entries


def _encode_state(number: int, group: GroupLog) -> bytes:
    group.check_invariants()
    offset = max(group.memory_only_index, group.offset)
    return encode_state(RaftState(number, *group.state, offset, group.term_at(offset), False))
