"""The Raft log and hard state of one group, stored in the node's shared commit log.

The hard state is the current term and vote. A *takeover* is the last phase of rebalancing, in which this node's copy of
a replica replaces the replica on another node.
"""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from kvbus.consensus.messages import RequestVote
from kvbus.core.types import Lsn, NodeIndex
from kvbus.errors import DivergenceError, ReadOnly
from kvbus.ports.raft_log import HardState, RaftLog, ReservedVotes, archive_of

_ENTRY_OVERHEAD_BYTES = 64
"""The memory overhead of one entry, in addition to its payload."""
_MIN_TRIM_ENTRIES, _MIN_TRIM_BYTES = 128, 256 << 10
_PIN_SECONDS = 10.0
"""How long entries are kept for a node that is copying this replica and makes no progress."""
_VOTER_MARK_FLAG = 1 << 31
"""A flag that turns a group's id into the id of a pseudo-group, which has a hard state but no entries.

The pseudo-group's hard state serves as a marker, called the *voter mark*. If the mark exists, this node's replica of
the real group is a voter.
"""
_TAKEOVER_MARK_FLAG = 1 << 30
"""Like ``_VOTER_MARK_FLAG``, but this pseudo-group records the takeover through which the replica joined its group."""


class GroupLog:
    """The Raft log of one replica. Indexes start at 1.

    ``move_epoch`` identifies the takeover in which this node replaced another node's replica, and is 0 if there was
    none. A voter mark from before that takeover is invalid.

    Invariants:

    - The entries up to ``durable_index`` are persisted in the node's commit log, and reads return the same entries.
    - If ``is_complete``, then ``first_index - 1 <= applied_index <= last_index``.

    Attributes:
        vote: The node index of the candidate that this replica voted for in ``term`` plus 1, or 0 for no vote.
        first_index: The index of the first entry that has not been trimmed.
        last_term: The term of the last entry. It stays readable between a failed append and :meth:`reload`.
        learner_id: 0 for a voter. For a learner (see :mod:`.quorum`), a number that increases each time that it loses
            its state.
        hard_state_lsn: The LSN that must be durable before a message may report the hard state.
        append_lsn: The LSN that must be durable before the appended entries may be acknowledged.
        size_bytes: The approximate memory use of the entries.
        is_complete: False while a snapshot is being installed, in which case ``last_index`` is the snapshot's last
            included index. It is also False if the log has lost entries that were applied.
    """

    def __init__(
        self,
        storage: RaftLog,
        group_id: int,
        incarnation: int,
        move_epoch: int = 0,
        reserved_votes: ReservedVotes | None = None,
    ) -> None:
        self._storage, self._archive = storage, archive_of(storage)
        self._reserved_votes = reserved_votes or ReservedVotes()
        self._group_id, self._last_learner_generation, self._move_epoch = group_id, incarnation, move_epoch
        self._unsynced: deque[tuple[Lsn, int]] = deque()
        self.learner_generation = 0
        # The bytes appended since entries were last applied. The caller that applies them resets this counter.
        self.unapplied_bytes = 0
        # Maps each node that is copying this replica to its *pin*: the index after which entries must be kept for that
        # node, and the time at which the node last made progress.
        self.pins: dict[NodeIndex, tuple[int, float]] = {}
        self.reload()

    def reload(self) -> None:
        """Load the state from the node's commit log, at start-up or after a failed append."""
        self.term, self.vote = self._reserved_votes.newest(self._group_id, self._storage.hard_state(self._group_id))
        self.first_index = self._storage.first_index(self._group_id)
        self.last_index = self._storage.last_index(self._group_id)
        if not self._has_voter_mark or self.applied_index > self.last_index:
            self._become_learner()
        self.is_complete = self.first_index - 1 <= self.applied_index <= self.last_index
        self.last_term = self.term_at(self.last_index)
        self.durable_index = self.last_index if self.is_complete else 0
        self.size_bytes = _size(self.entries(self.first_index, self.last_index))
        self.hard_state_lsn = self.append_lsn = self._durable_lsn = Lsn(0)
        self._unsynced.clear()

    @property
    def _has_voter_mark(self) -> bool:
        mark = self._storage.hard_state(_VOTER_MARK_FLAG | self._group_id)
        return mark != HardState() and self._move_epoch in (0, mark.vote)

    @property
    def is_voter(self) -> bool:
        """Whether this replica has lost neither votes nor data."""
        return self.is_complete and not self.learner_generation

    @property
    def has_taken_over(self) -> bool:
        """Whether this replica has joined its group, as a voter or a learner, since the takeover ``move_epoch``."""
        return self._storage.hard_state(_TAKEOVER_MARK_FLAG | self._group_id) == HardState(1, self._move_epoch)

    @property
    def has_moved_here(self) -> bool:
        """Whether this replica has joined its group through any takeover."""
        return self._storage.hard_state(_TAKEOVER_MARK_FLAG | self._group_id) != HardState()

    def record_takeover(self) -> None:
        """Record that this replica has joined its group, so the term and vote of the replaced replica are obsolete.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        if self._move_epoch and not self.has_taken_over:
            self._storage.save_hard_state(_TAKEOVER_MARK_FLAG | self._group_id, HardState(1, self._move_epoch))

    def resume_after_applied(self) -> None:
        """If the log has lost entries that were already applied, restart the log after the last applied entry.

        This is allowed only if the group has no other replica.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        if self.applied_index > self.last_index:
            after_lsn = self._storage.trim(self._group_id, self.applied_index, max(self.term, 1))
            self.reload()
            self.hard_state_lsn = after_lsn

    def promote(self) -> None:
        """Promote this replica to a voter, because none of the state that it may have lost matters any more.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        self._mark_as_voter()

    def _mark_as_voter(self) -> Lsn:
        after_lsn = self._storage.save_hard_state(_VOTER_MARK_FLAG | self._group_id, HardState(1, self._move_epoch))
        self.learner_generation = 0
        return after_lsn

    def _become_learner(self) -> None:
        if not self.learner_generation:
            self._last_learner_generation += 1
            self.learner_generation = self._last_learner_generation

    def demote(self) -> None:
        """Demote this replica to a learner, because it may have lost votes and entries.

        Raises:
            ReadOnly: The disk is full, so the demotion would not survive a restart.
        """
        self._become_learner()
        if self._has_voter_mark:
            self.hard_state_lsn = self._storage.forget(_VOTER_MARK_FLAG | self._group_id)

    def remove(self) -> None:
        """Delete all state of the group, because this node no longer has a replica of it.

        Raises:
            ReadOnly: The disk is full. Some of the state may remain.
        """
        for group_id in (_VOTER_MARK_FLAG | self._group_id, self._group_id, _TAKEOVER_MARK_FLAG | self._group_id):
            if group_id in self._storage.groups():
                self._storage.forget(group_id)
        self.reload()

    def clear(self) -> None:
        """Discard all entries and become a learner. The current term and vote are kept.

        Raises:
            ReadOnly: The disk is full. The replica is now a learner, and nothing else was changed.
        """
        if self.last_index:
            # The replica's earlier acknowledgements are now invalid, so it needs a new learner generation even if it
            # was already a learner.
            self.learner_generation = 0
        self.demote()
        self._storage.forget(self._group_id)
        after_lsn = self._storage.save_hard_state(self._group_id, HardState(self.term, self.vote))
        self.reload()
        self.hard_state_lsn = after_lsn

    def begin_snapshot(self, index: int, term: int) -> None:
        """Start installing a snapshot whose last included entry has ``index`` and ``term``.

        The log restarts after that entry, and the data is incomplete until :meth:`end_snapshot`. A voter remains a
        voter. This is safe because the snapshot's last entry is committed, and the replica still rejects candidates
        whose logs are behind it.

        Raises:
            ReadOnly: The disk is full. The replica is now a learner, and nothing else was changed.
        """
        is_voter = not self.learner_generation
        # The following steps write several log records, and a power failure may preserve only some of them. To be safe
        # in that case, the replica is a learner until the last record is durable.
        self.clear()
        after_lsn = self._storage.trim(self._group_id, index, term)
        if is_voter:
            after_lsn = self._mark_as_voter()
        self.reload()
        self.hard_state_lsn = after_lsn

    def end_snapshot(self) -> None:
        """Record that the snapshot is completely installed.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        # The snapshot of a replica that has applied nothing is complete as soon as it begins.
        if self.last_index:
            after_lsn = self._storage.apply(self._group_id, self.last_index, (), ())
            self.reload()
            self.hard_state_lsn = after_lsn

    def save_hard_state(self, term: int, vote: int) -> None:
        """Persist the current term and the vote in that term. A ``vote`` of 0 means no vote.

        Raises:
            ReadOnly: The disk is full, and so is the space that is reserved for votes. Nothing was saved.
        """
        assert term >= self.term, "the term never decreases"
        assert term > self.term or self.vote in (0, vote), "a replica votes at most once in a term"
        try:
            self.replace_hard_state(term, vote)
        except ReadOnly:
            if not self._reserved_votes.save(self._group_id, HardState(term, vote)):
                raise
            self.term, self.vote = term, vote

    def replace_hard_state(self, term: int, vote: int) -> None:
        """Write a term and a vote to the commit log, regardless of the current ones.

        Raises:
            ReadOnly: The disk is full. Nothing was saved.
        """
        self.hard_state_lsn = self._storage.save_hard_state(self._group_id, HardState(term, vote))
        self.term, self.vote = term, vote

    def grant_vote(self, candidate: NodeIndex, request: RequestVote) -> bool:
        """Return whether to vote for ``candidate``. Persist the term and the vote unless this is a pre-vote.

        Raises:
            ReadOnly: The disk is full. Nothing was saved.
        """
        is_up_to_date = (request.last_term, request.last_index) >= (self.last_term, self.last_index)
        vote = self.vote if request.term == self.term else 0
        is_granted = is_up_to_date and request.term >= self.term and vote in (0, candidate + 1)
        new_vote = candidate + 1 if is_granted else vote
        if not request.is_pre_vote and (request.term > self.term or new_vote != vote):
            self.save_hard_state(request.term, new_vote)
        return is_granted

    def append(self, first: int, terms: Sequence[int], entries: Sequence[bytes]) -> None:
        """Write ``entries`` starting at index ``first``, and discard any existing entries from that index on.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        if first == self.last_index + 1:
            self.append_lsn = self._storage.append(self._group_id, first, terms, entries)
        else:
            assert first <= self.last_index, "the log has no gaps"
            replaced_bytes = _size(self.entries(first, self.last_index))
            self.append_lsn = self._storage.append(self._group_id, first, terms, entries)
            self.size_bytes -= replaced_bytes
            self.durable_index = min(self.durable_index, first - 1)
            self._unsynced = deque((lsn, min(last, first - 1)) for lsn, last in self._unsynced)
        size_bytes = _size(entries)
        self.size_bytes += size_bytes
        self.unapplied_bytes += size_bytes
        self.last_index = first + len(entries) - 1
        self.last_term = terms[-1] if terms else self.term_at(self.last_index)
        self._unsynced.append((self.append_lsn, self.last_index))

    def persisted(self, lsn: Lsn) -> None:
        """Record that the commit log is durable up to ``lsn``."""
        self._durable_lsn = lsn
        if self._unsynced and self.append_lsn <= lsn:
            self.durable_index = self.last_index
            self._unsynced.clear()
        while self._unsynced and self._unsynced[0][0] <= lsn:
            self.durable_index = self._unsynced.popleft()[1]

    def check_invariants(self) -> None:
        """Assert the invariants that need reads of the commit log. Only the simulator calls this."""
        assert self.durable_index <= self.last_index, "only existing entries are durable"
        assert self.last_term == self.term_at(self.last_index), "the cached term is that of the last entry"
        if self.is_complete:
            assert self.first_index - 1 <= self.applied_index <= self.last_index, "unapplied entries are in the log"

    @property
    def has_unsynced_vote(self) -> bool:
        """Whether the replica has voted in its term, and its hard state is not durable yet."""
        return self.vote > 0 and self.hard_state_lsn > self._durable_lsn

    def is_unsynced(self, durable_lsn: Lsn) -> bool:
        """Return whether this group has written anything after the LSN ``durable_lsn``."""
        return self.append_lsn > durable_lsn or self.hard_state_lsn > durable_lsn

    @property
    def applied_index(self) -> int:
        """The index of the last entry that was applied to the state machine."""
        return self._storage.applied_index(self._group_id)

    def term_at(self, index: int) -> int:
        """Return the term of the entry at ``index``, or 0 for index 0."""
        return self._storage.term(self._group_id, index) if index else 0

    def entries(self, first: int, last: int) -> list[bytes]:
        """Return the entries from ``first`` to ``last`` inclusive."""
        return self._storage.entries(self._group_id, first, last)

    @property
    def first_available_index(self) -> int:
        """The index of the first entry that is in the log or in the archive of trimmed entries."""
        archived = None if self._archive is None else self._archive.first_index(self._group_id)
        return self.first_index if archived is None else min(archived, self.first_index)

    def available_term(self, index: int) -> int | None:
        """Return the term of an entry that may have been trimmed, or None if it is no longer known."""
        if index >= self.first_index - 1:
            return self.term_at(index)
        return None if self._archive is None else self._archive.term(self._group_id, index)

    def archived_entries(self, first: int, limit: int) -> tuple[tuple[int, ...], tuple[bytes, ...]]:
        """Return the terms and contents of at most ``limit`` trimmed entries, starting at index ``first``."""
        if self._archive is None or not limit:
            return (), ()
        terms, entries = self._archive.read(self._group_id, first)
        count = min(limit, self.first_index - first)
        return tuple(terms[:count]), tuple(entries[:count])

    def match_term(self, index: int, term: int) -> bool:
        """Return whether the log has an entry with this index and term.

        An entry that has been trimmed was committed, so it counts as a match.
        """
        if index >= self.last_index or not self.is_complete:
            return index == self.last_index and term == self.last_term and self.is_complete
        return index < self.first_index - 1 or self.term_at(index) == term

    def find_conflict_by_term(self, index: int, term: int, commit: int) -> int:
        """Return the highest index at which this log could match a leader's log that has ``term`` at ``index``.

        The result is 0 after an interrupted snapshot, because the replica then needs another snapshot.
        """
        if not self.is_complete:
            return 0
        hint = min(self.last_index, index - 1)
        while hint > commit and self.term_at(hint) > term:
            hint -= 1
        return hint

    def maybe_append(
        self, previous_index: int, previous_term: int, terms: Sequence[int], entries: Sequence[bytes], commit: int
    ) -> bool:
        """Append a leader's entries if the log matches at ``previous_index``, and return whether it does.

        Raises:
            DivergenceError: The leader's log contradicts this one.
            ReadOnly: The disk is full. Nothing was changed.
        """
        if previous_index == self.last_index and previous_term == self.last_term and self.is_complete and terms:
            self.append(previous_index + 1, terms, entries)
            return True
        self.check_leader_entry(previous_index, previous_term, commit)
        if not self.match_term(previous_index, previous_term):
            return False
        for index, term, entry in zip(range(previous_index + 1, self.last_index + 1), terms, entries, strict=False):
            self.check_leader_entry(index, term, commit, entry)
        self.append_from_leader(previous_index, terms, entries, commit)
        return True

    def check_leader_entry(self, index: int, term: int, commit: int, entry: bytes | None = None) -> None:
        """Check that a leader whose log has this entry can also have this replica's entries up to ``commit``.

        Raft guarantees that, unless members have lost entries without noticing it. Those members can even elect a
        second leader for a term, whose entries differ only in their contents.

        Raises:
            DivergenceError: The leader's log contradicts this one.
        """
        if not self.is_complete:
            return
        committed = max(min(commit, self.last_index), self.first_index - 1)
        if index > committed:
            is_consistent = term >= self.term_at(committed)
        elif index >= self.first_index - 1:
            is_consistent = term == self.term_at(index)
        else:
            is_consistent = term <= self.term_at(self.first_index - 1)
        if is_consistent and entry is not None and index >= self.first_index and term == self.term_at(index):
            is_consistent = [entry] == self.entries(index, index)
        if not is_consistent:
            raise DivergenceError(
                f"entry {index} of the leader of Raft group {self._group_id} contradicts the committed entries"
            )

    def append_from_leader(
        self, previous_index: int, terms: Sequence[int], entries: Sequence[bytes], commit: int
    ) -> None:
        """Append a leader's entries after index ``previous_index``. The log is truncated only if an entry conflicts.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        matched = 0
        while matched < len(terms) and self.match_term(previous_index + 1 + matched, terms[matched]):
            matched += 1
        if matched < len(terms):
            assert previous_index + matched >= min(commit, self.last_index), "a committed entry is never replaced"
            self.append(previous_index + 1 + matched, terms[matched:], entries[matched:])

    def trim(self, index: int) -> None:
        """Discard the entries up to ``index``, which must have been applied.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        if index >= self.first_index and self.is_complete:
            assert index <= self.applied_index, "only applied entries are trimmed"
            trimmed_bytes = _size(self.entries(self.first_index, index))
            self._storage.trim(self._group_id, index, self.term_at(index))
            self.first_index = index + 1
            self.size_bytes -= trimmed_bytes

    def pin(self, peer: NodeIndex, index: int, now: float) -> None:
        """Keep the entries after ``index`` for ``peer``.

        If these entries were trimmed while the peer receives a snapshot, the peer would need another snapshot straight
        away.
        """
        self.pins[peer] = index, now

    def expire_pins(self, now: float) -> None:
        """Release each pin whose transfer has stalled or whose entries have already been trimmed."""
        self.pins = {
            peer: (index, progressed_at)
            for peer, (index, progressed_at) in self.pins.items()
            if now < progressed_at + _PIN_SECONDS and index >= self.first_index - 1
        }

    @property
    def unpinned_index(self) -> int:
        """The highest index up to which the entries are applied and are not pinned for any transfer."""
        return min([self.applied_index, *(index for index, _ in self.pins.values())])

    def maybe_trim(self, trim_index: int) -> None:
        """Trim the entries up to the index ``trim_index``, but only if that frees enough entries or bytes.

        No replica needs the entries up to that index. Later entries are archived if they must leave the memory.
        """
        if self._archive is not None:
            self._archive.retain_after(self._group_id, trim_index)
        threshold = self.first_index + (_MIN_TRIM_ENTRIES if self.size_bytes < _MIN_TRIM_BYTES else 0)
        if trim_index >= threshold and (index := min(trim_index, self.unpinned_index)) >= threshold:
            # A full disk has no room for the trim record, and keeping the entries is harmless.
            with suppress(ReadOnly):
                self.trim(index)

    def abandon_lagging_members(self) -> None:
        """Discard the applied and unpinned entries, also from the archive, so that lagging members need a snapshot.

        Raises:
            ReadOnly: The disk is full. The log was not trimmed.
        """
        if self._archive is not None:
            self._archive.retain_after(self._group_id, self.unpinned_index)
        self.trim(self.unpinned_index)

    def trim_older_half(self, limit: int) -> None:
        """Trim the older half of the entries, measured in bytes, but no entry after index ``limit``.

        The entries up to ``limit`` must have been applied.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        index, remaining_bytes = self.first_index - 1, self.size_bytes // 2
        for entry in self.entries(self.first_index, max(min(limit, self.last_index), index)):
            if remaining_bytes <= 0:
                break
            remaining_bytes -= len(entry) + _ENTRY_OVERHEAD_BYTES
            index += 1
        self.trim(index)


def _size(entries: Sequence[bytes]) -> int:
    return sum(map(len, entries)) + _ENTRY_OVERHEAD_BYTES * len(entries)
