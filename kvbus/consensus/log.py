"""The Raft log and hard state of one group, stored in the node's shared commit log.

The hard state is the current term and vote. An LSN (log sequence number) is a position in the commit log. A *takeover*
is the last phase of rebalancing, in which this node's copy of a replica replaces the replica on another node.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from kvbus.consensus.messages import RequestVote
from kvbus.core.types import Lsn, NodeIndex
from kvbus.errors import ReadOnly
from kvbus.ports.raft_log import HardState, RaftLog

_ENTRY_BYTES = 64
"""The memory overhead of one entry, in addition to its payload."""
_TRIMMED_ENTRIES, _TRIMMED_BYTES = 128, 256 << 10
_PIN_SECONDS = 10.0
"""How long entries are kept for a node that is copying this replica and makes no progress."""
_VOTERS = 1 << 31
"""A flag that turns a group's number into the number of a pseudo-group, which has a hard state but no entries.

The pseudo-group's hard state serves as a marker, called the *voter mark*. If the mark exists, this node's replica of
the real group is a voter.
"""
_TAKEOVERS = 1 << 30
"""Like ``_VOTERS``, but this pseudo-group records the takeover through which the replica joined its group."""


class GroupLog:
    """The Raft log of one replica. Indexes start at 1.

    ``place`` identifies the takeover in which this node replaced another node's replica, and is 0 if there was none. A
    voter mark from before that takeover is invalid.

    Invariant: the entries up to ``durable`` are persisted in the node's commit log, and are the same entries that reads
    of this log return.

    Attributes:
        first: The index of the first entry that has not been trimmed.
        learner: 0 for a voter. For a learner (see :mod:`.quorum`), a number that increases each time that it loses its
            state.
        state_lsn: The LSN that must be durable before a message may report the hard state.
        append_lsn: The LSN that must be durable before the appended entries may be acknowledged.
        size_bytes: The approximate memory use of the entries.
        is_whole: False while a snapshot is being installed, in which case ``last`` is the snapshot's last included
            index. It is also False if the log has lost entries that were applied.
    """

    def __init__(self, log: RaftLog, group: int, start: int, place: int = 0) -> None:
        self._log = log
        self._group, self._start, self._place = group, start, place
        self._pending: deque[tuple[Lsn, int]] = deque()
        self.learner = 0
        # The bytes appended since a caller last reset this counter to 0.
        self.fresh_bytes = 0
        # Maps each node that is copying this replica to its *pin*: the index after which entries must be kept for that
        # node, and the time at which the node last made progress.
        self.pins: dict[NodeIndex, tuple[int, float]] = {}
        self.reload()

    def reload(self) -> None:
        """Load the state from the node's commit log, at start-up or after a failed append."""
        self.term, self.vote = self._log.hard_state(self._group)
        self.first = self._log.first_index(self._group)
        self.last = self._log.last_index(self._group)
        if not self._is_marked or self.applied > self.last:
            self._become_learner()
        self.is_whole = self.first - 1 <= self.applied <= self.last
        self.durable = self.last if self.is_whole else 0
        self.size_bytes = _size(self.entries(self.first, self.last))
        self.state_lsn = self.append_lsn = Lsn(0)
        self._pending.clear()

    @property
    def _is_marked(self) -> bool:
        mark = self._log.hard_state(_VOTERS | self._group)
        return mark != HardState() and self._place in (0, mark.vote)

    @property
    def has_taken_over(self) -> bool:
        """Whether this replica has joined its group, as a voter or a learner, since the takeover ``place``."""
        return self._log.hard_state(_TAKEOVERS | self._group) == HardState(1, self._place)

    def record_takeover(self) -> None:
        """Record that this replica has joined its group, so the term and vote of the replaced replica are obsolete.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        if self._place and not self.has_taken_over:
            self._log.save_hard_state(_TAKEOVERS | self._group, HardState(1, self._place))

    def resume_after_applied(self) -> None:
        """If the log has lost entries that were already applied, restart the log after the last applied entry.

        This is allowed only if the group has no other replica.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        if self.applied > self.last:
            after = self._log.trim(self._group, self.applied, max(self.term, 1))
            self.reload()
            self.state_lsn = after

    def promote(self) -> None:
        """Promote this replica to a voter, because none of the state that it may have lost matters any more.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        self._mark_as_voter()

    def _mark_as_voter(self) -> Lsn:
        after = self._log.save_hard_state(_VOTERS | self._group, HardState(1, self._place))
        self.learner = 0
        return after

    def _become_learner(self) -> None:
        if not self.learner:
            self._start += 1
            self.learner = self._start

    def demote(self) -> None:
        """Demote this replica to a learner, because it may have lost votes and entries.

        Raises:
            ReadOnly: The disk is full, so the demotion would not survive a restart.
        """
        self._become_learner()
        if self._is_marked:
            self.state_lsn = self._log.forget(_VOTERS | self._group)

    def remove(self) -> None:
        """Delete all state of the group, because this node no longer has a replica of it.

        Raises:
            ReadOnly: The disk is full. Some of the state may remain.
        """
        for group in (_VOTERS | self._group, self._group, _TAKEOVERS | self._group):
            if group in self._log.groups():
                self._log.forget(group)
        self.reload()

    def clear(self) -> None:
        """Discard all entries and become a learner. The current term and vote are kept.

        Raises:
            ReadOnly: The disk is full. The replica is now a learner, and nothing else was changed.
        """
        if self.last:
            # The replica's earlier acknowledgements are now invalid, so it needs a new learner number even if it was
            # already a learner.
            self.learner = 0
        self.demote()
        self._log.forget(self._group)
        after = self._log.save_hard_state(self._group, HardState(self.term, self.vote))
        self.reload()
        self.state_lsn = after

    def begin_snapshot(self, index: int, term: int) -> None:
        """Start installing a snapshot whose last included entry has ``index`` and ``term``.

        The log restarts after that entry, and the data is incomplete until :meth:`end_snapshot`. A voter remains a
        voter. This is safe because the snapshot's last entry is committed, and the replica still rejects candidates
        whose logs are behind it.

        Raises:
            ReadOnly: The disk is full. The replica is now a learner, and nothing else was changed.
        """
        is_voter = not self.learner
        # The following steps write several log records, and a power failure may preserve only some of them. To be safe
        # in that case, the replica is a learner until the last record is durable.
        self.clear()
        after = self._log.trim(self._group, index, term)
        if is_voter:
            after = self._mark_as_voter()
        self.reload()
        self.state_lsn = after

    def end_snapshot(self) -> None:
        """Record that the snapshot is completely installed.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        after = self._log.apply(self._group, self.last, (), ())
        self.reload()
        self.state_lsn = after

    def save(self, term: int, vote: int) -> None:
        """Persist the current term and the vote in that term. A ``vote`` of 0 means no vote.

        Raises:
            ReadOnly: The disk is full. Nothing was saved.
        """
        self.state_lsn = self._log.save_hard_state(self._group, HardState(term, vote))
        self.term, self.vote = term, vote

    def grant_vote(self, candidate: NodeIndex, request: RequestVote) -> bool:
        """Return whether to vote for ``candidate``. Persist the term and the vote unless this is a pre-vote.

        Raises:
            ReadOnly: The disk is full. Nothing was saved.
        """
        is_complete = (request.last_term, request.last_index) >= (self.term_at(self.last), self.last)
        vote = self.vote if request.term == self.term else 0
        is_granted = is_complete and request.term >= self.term and vote in (0, candidate + 1)
        new_vote = candidate + 1 if is_granted else vote
        if not request.is_trial and (request.term > self.term or new_vote != vote):
            self.save(request.term, new_vote)
        return is_granted

    def append(self, first: int, terms: Sequence[int], entries: Sequence[bytes]) -> None:
        """Write ``entries`` starting at index ``first``, and discard any existing entries from that index on.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        replaced_bytes = _size(self.entries(first, self.last)) if first <= self.last else 0
        self.append_lsn = self._log.append(self._group, first, terms, entries)
        size_bytes = _size(entries)
        self.size_bytes += size_bytes - replaced_bytes
        self.fresh_bytes += size_bytes
        if first <= self.last:
            self.durable = min(self.durable, first - 1)
            self._pending = deque((lsn, min(last, first - 1)) for lsn, last in self._pending)
        self.last = first + len(entries) - 1
        self._pending.append((self.append_lsn, self.last))

    def persisted(self, lsn: Lsn) -> None:
        """Record that the commit log is durable up to ``lsn``."""
        while self._pending and self._pending[0][0] <= lsn:
            self.durable = self._pending.popleft()[1]

    def is_unsynced(self, durable: Lsn) -> bool:
        """Return whether this group has written anything after the LSN ``durable``."""
        return self.append_lsn > durable or self.state_lsn > durable

    @property
    def applied(self) -> int:
        """The index of the last entry that was applied to the state machine."""
        return self._log.applied_index(self._group)

    def term_at(self, index: int) -> int:
        """Return the term of the entry at ``index``, or 0 for index 0."""
        return self._log.term(self._group, index) if index else 0

    def entries(self, first: int, last: int) -> list[bytes]:
        """Return the entries from ``first`` to ``last`` inclusive."""
        return self._log.entries(self._group, first, last)

    def has(self, index: int, term: int) -> bool:
        """Return whether the log has an entry with this index and term.

        An entry that has been trimmed was committed, so it counts as a match.
        """
        if index > self.last or not self.is_whole:
            return False
        return index < self.first - 1 or self.term_at(index) == term

    def hint(self, index: int, term: int, commit: int) -> int:
        """Return the highest index at which this log could match a leader's log that has ``term`` at ``index``.

        The result is 0 after an interrupted snapshot, because the replica then needs another snapshot.
        """
        if not self.is_whole:
            return 0
        hint = min(self.last, index - 1)
        while hint > commit and self.term_at(hint) > term:
            hint -= 1
        return hint

    def append_from_leader(self, previous: int, terms: Sequence[int], entries: Sequence[bytes], commit: int) -> None:
        """Append a leader's entries after index ``previous``. The log is truncated only if an entry conflicts.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        if previous == self.last and terms:
            self.append(previous + 1, terms, entries)
            return
        known = 0
        while known < len(terms) and self.has(previous + 1 + known, terms[known]):
            known += 1
        if known < len(terms):
            assert previous + known >= min(commit, self.last), "a committed entry is never replaced"
            self.append(previous + 1 + known, terms[known:], entries[known:])

    def trim(self, index: int) -> None:
        """Discard the entries up to ``index``, which must have been applied.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        if index >= self.first and self.is_whole:
            gone_bytes = _size(self.entries(self.first, index))
            self._log.trim(self._group, index, self.term_at(index))
            self.first = index + 1
            self.size_bytes -= gone_bytes

    def pin(self, peer: NodeIndex, index: int, now: float) -> None:
        """Keep the entries after ``index`` for ``peer``.

        If these entries were trimmed while the peer receives a snapshot, the peer would need another snapshot straight
        away.
        """
        self.pins[peer] = index, now

    def expire_pins(self, now: float) -> None:
        """Release each pin whose transfer has stalled or whose entries have already been trimmed."""
        self.pins = {
            peer: (index, at)
            for peer, (index, at) in self.pins.items()
            if now < at + _PIN_SECONDS and index >= self.first - 1
        }

    @property
    def unpinned(self) -> int:
        """The highest index up to which the entries are applied and are not pinned for any transfer."""
        return min([self.applied, *(index for index, _ in self.pins.values())])

    def trim_if_worthwhile(self, dispensable: int) -> None:
        """Trim the entries up to the index ``dispensable``, but only if that frees enough entries or bytes.

        No replica needs the entries up to that index.
        """
        enough = self.first + (_TRIMMED_ENTRIES if self.size_bytes < _TRIMMED_BYTES else 0)
        if dispensable >= enough and (index := min(dispensable, self.unpinned)) >= enough:
            # A full disk has no room for the trim record, and keeping the entries is harmless.
            with suppress(ReadOnly):
                self.trim(index)

    def trim_older_half(self, limit: int) -> None:
        """Trim the older half of the entries, measured in bytes, but no entry after index ``limit``.

        The entries up to ``limit`` must have been applied.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        index, left_bytes = self.first - 1, self.size_bytes // 2
        for entry in self.entries(self.first, max(min(limit, self.last), index)):
            if left_bytes <= 0:
                break
            left_bytes -= len(entry) + _ENTRY_BYTES
            index += 1
        self.trim(index)


def _size(entries: Sequence[bytes]) -> int:
    return sum(map(len, entries)) + _ENTRY_BYTES * len(entries)
