"""One group's part of the node's log, and how far it is durable."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from kvbus.consensus.messages import Vote
from kvbus.core.types import Lsn, NodeIndex
from kvbus.errors import ReadOnly
from kvbus.ports.raft_log import HardState, RaftLog

_ENTRY_BYTES = 64
"""What an entry takes in memory beside its bytes."""
_TRIMMED_ENTRIES, _TRIMMED_BYTES = 128, 256 << 10
_PIN_SECONDS = 10.0
"""How long entries are kept for a node whose transfer makes no progress."""
_VOTERS = 1 << 31
"""Groups from here on have no log: each one's state marks the replica of the group below as a voter."""
_TAKEOVERS = 1 << 30
"""These groups have no log either: each one's state records the takeover in which the replica began to take part."""


class GroupLog:
    """Entries count from 1; ``first`` is the first one that is kept.

    ``place`` numbers the taking over of another node's replica, 0 if there was none: what was marked as a voter before
    that is none by now. ``learner`` is 0 for a voter; a learner's number (see :mod:`.quorum`) grows with each loss of
    its votes. ``state_lsn`` and ``append_lsn`` are what must be durable before one may answer for them. ``size_bytes``
    is the memory that the entries take, about. ``is_whole`` is False while a snapshot is taken, whose records are yet
    to come: then ``last`` is its last entry. It is also False if the log has lost entries that were applied.
    Invariant: ``durable`` entries are in the node's log for good, and are those that are read here.
    """

    def __init__(self, log: RaftLog, group: int, start: int, place: int = 0) -> None:
        self._log = log
        self._group, self._start, self._place = group, start, place
        self._pending: deque[tuple[Lsn, int]] = deque()
        self.learner = 0
        # What was appended since somebody last set this to 0.
        self.fresh_bytes = 0
        # By node that copies this replica: the index after which it needs the entries, and when it last made progress.
        self.pins: dict[NodeIndex, tuple[int, float]] = {}
        self.reload()

    def reload(self) -> None:
        """Take up what the node's log holds: at the start, and after an append that failed."""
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
        """Whether this replica has taken part in its group since the takeover ``place``, even if only as a learner."""
        return self._log.hard_state(_TAKEOVERS | self._group) == HardState(1, self._place)

    def note_takeover(self) -> None:
        """Record that the source's term and vote are obsolete, because this replica takes part from now on.

        Raises:
            ReadOnly: the disk is full; nothing changed.
        """
        if self._place and not self.has_taken_over:
            self._log.save_hard_state(_TAKEOVERS | self._group, HardState(1, self._place))

    def resume_after_applied(self) -> None:
        """Continue a log that has lost applied entries from its data. Only a group's sole replica may do that.

        Raises:
            ReadOnly: the disk is full; nothing changed.
        """
        if self.applied > self.last:
            after = self._log.trim(self._group, self.applied, max(self.term, 1))
            self.reload()
            self.state_lsn = after

    def admit(self) -> None:
        """Note that this replica has forgotten nothing that still counts.

        Raises:
            ReadOnly: the disk is full; nothing changed.
        """
        self._mark()

    def _mark(self) -> Lsn:
        after = self._log.save_hard_state(_VOTERS | self._group, HardState(1, self._place))
        self.learner = 0
        return after

    def _become_learner(self) -> None:
        if not self.learner:
            self._start += 1
            self.learner = self._start

    def lose_votes(self) -> None:
        """Note that this replica may have forgotten votes and entries.

        Raises:
            ReadOnly: the disk is full; the next start would not know.
        """
        self._become_learner()
        if self._is_marked:
            self.state_lsn = self._log.forget(_VOTERS | self._group)

    def remove(self) -> None:
        """Forget everything: this node has no replica of the group any more.

        Raises:
            ReadOnly: the disk is full; some of it may still be there.
        """
        for group in (_VOTERS | self._group, self._group, _TAKEOVERS | self._group):
            if group in self._log.groups():
                self._log.forget(group)
        self.reload()

    def clear(self) -> None:
        """Forget all entries, as a learner may; the term and the vote in it stay.

        Raises:
            ReadOnly: the disk is full; nothing changed but that this is a learner.
        """
        if self.last:
            # What it has acknowledged counts no more, also if it was a learner before.
            self.learner = 0
        self.lose_votes()
        self._log.forget(self._group)
        after = self._log.save_hard_state(self._group, HardState(self.term, self.vote))
        self.reload()
        self.state_lsn = after

    def begin_snapshot(self, index: int, term: int) -> None:
        """Let the log begin after the entry ``index`` of ``term``, and the data be incomplete up to there.

        A voter stays one: by the snapshot's last entry, which is committed, it votes for nobody who lacks any that is.

        Raises:
            ReadOnly: the disk is full; nothing changed but that this is a learner.
        """
        is_voter = not self.learner
        # Until the last of these records is durable it is a learner: a power cut may keep any number of them.
        self.clear()
        after = self._log.trim(self._group, index, term)
        if is_voter:
            after = self._mark()
        self.reload()
        self.state_lsn = after

    def end_snapshot(self) -> None:
        """Take note that the data have all of the snapshot.

        Raises:
            ReadOnly: the disk is full; nothing changed.
        """
        after = self._log.apply(self._group, self.last, (), ())
        self.reload()
        self.state_lsn = after

    def save(self, term: int, vote: int) -> None:
        """Note the term and the vote in it (0: none).

        Raises:
            ReadOnly: the disk is full; nothing was noted.
        """
        self.state_lsn = self._log.save_hard_state(self._group, HardState(term, vote))
        self.term, self.vote = term, vote

    def votes_for(self, candidate: NodeIndex, question: Vote) -> bool:
        """Say whether ``candidate`` gets this replica's vote, and note its term and the vote unless it is a trial.

        Raises:
            ReadOnly: the disk is full; nothing was noted.
        """
        is_complete = (question.last_term, question.last_index) >= (self.term_at(self.last), self.last)
        vote = self.vote if question.term == self.term else 0
        is_given = is_complete and question.term >= self.term and vote in (0, candidate + 1)
        new_vote = candidate + 1 if is_given else vote
        if not question.is_trial and (question.term > self.term or new_vote != vote):
            self.save(question.term, new_vote)
        return is_given

    def append(self, first: int, terms: Sequence[int], entries: Sequence[bytes]) -> None:
        """Let ``entries`` stand from ``first`` on, and nothing after them.

        Raises:
            ReadOnly: the disk is full; nothing changed.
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
        """Take note that everything up to ``lsn`` is durable."""
        while self._pending and self._pending[0][0] <= lsn:
            self.durable = self._pending.popleft()[1]

    def is_unsynced(self, durable: Lsn) -> bool:
        """Say whether something was written that is not durable yet."""
        return self.append_lsn > durable or self.state_lsn > durable

    @property
    def applied(self) -> int:
        """The index up to which entries are in the data."""
        return self._log.applied_index(self._group)

    def term_at(self, index: int) -> int:
        """Return the term of the entry at ``index``; 0 where there is none in front of the first."""
        return self._log.term(self._group, index) if index else 0

    def entries(self, first: int, last: int) -> list[bytes]:
        """Return the entries from ``first`` to ``last``, both included."""
        return self._log.entries(self._group, first, last)

    def has(self, index: int, term: int) -> bool:
        """Say whether the entry at ``index`` is there and has that term; one that was trimmed was committed."""
        if index > self.last or not self.is_whole:
            return False
        return index < self.first - 1 or self.term_at(index) == term

    def hint(self, index: int, term: int, commit: int) -> int:
        """Return the last index where this log may be the leader's, which has ``term`` at ``index``.

        Where a snapshot was broken off that is none: only another one helps.
        """
        if not self.is_whole:
            return 0
        hint = min(self.last, index - 1)
        while hint > commit and self.term_at(hint) > term:
            hint -= 1
        return hint

    def take(self, previous: int, terms: Sequence[int], entries: Sequence[bytes], commit: int) -> None:
        """Let a leader's entries stand after ``previous``; those that are here already stay, with what follows them.

        Raises:
            ReadOnly: the disk is full; nothing changed.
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
        """Keep no entries up to ``index``, which this replica has applied.

        Raises:
            ReadOnly: the disk is full; nothing changed.
        """
        if index >= self.first and self.is_whole:
            gone_bytes = _size(self.entries(self.first, index))
            self._log.trim(self._group, index, self.term_at(index))
            self.first = index + 1
            self.size_bytes -= gone_bytes

    def pin(self, peer: NodeIndex, index: int, now: float) -> None:
        """Keep the entries after ``index`` for ``peer``, which would otherwise need one snapshot after another."""
        self.pins[peer] = index, now

    def expire_pins(self, now: float) -> None:
        """Release the pins of transfers that have stalled, or whose entries are gone."""
        self.pins = {
            peer: (index, at)
            for peer, (index, at) in self.pins.items()
            if now < at + _PIN_SECONDS and index >= self.first - 1
        }

    @property
    def unpinned(self) -> int:
        """The index up to which entries are applied and no transfer needs them."""
        return min([self.applied, *(index for index, _ in self.pins.values())])

    def let_go(self, dispensable: int) -> None:
        """Keep no entries up to ``dispensable``, which no replica needs: many at a time, or large ones."""
        enough = self.first + (_TRIMMED_ENTRIES if self.size_bytes < _TRIMMED_BYTES else 0)
        if dispensable >= enough and (index := min(dispensable, self.unpinned)) >= enough:
            # A full disk has no room for the note; the entries can stay.
            with suppress(ReadOnly):
                self.trim(index)

    def halve(self, limit: int) -> None:
        """Trim the older half of the entries by size, but none after ``limit``, which must be applied.

        Raises:
            ReadOnly: the disk is full; nothing changed.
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
