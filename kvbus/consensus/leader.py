"""What a replica keeps while it leads: how far each follower is, and which reads wait for the followers' word."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import AT_ONCE, Append, AppendAnswer, Heartbeat, Message, Outgoing, Output
from kvbus.consensus.quorum import reached
from kvbus.core.periods import next_period
from kvbus.core.types import NodeIndex

_MOST_BYTES = 1 << 20
"""Of entries in one message; one that is longer goes alone."""
_MOST_ENTRIES = 1024
_MOST_UNANSWERED = 8192
"""Entries that are sent ahead of a follower's answers."""
_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.2, 5.0
"""Seconds before a follower is sent again what it has not accepted."""


class Timing(NamedTuple):
    """Seconds between a leader's heartbeats, and how long at least a follower waits for one; at most twice that.

    Between two that say the same it is ``quiet`` for longer, and all groups speak up at the same moments.
    """

    heartbeat: float = 0.1
    election: float = 1.0
    quiet: float = 0.3


class Follower:
    """``match``: its log is this one's up to there, durably. ``next``: what is sent next.

    ``is_probed`` until it has accepted what it was sent: then nothing is sent ahead. ``heard_at``: its last word in
    this term. ``tried`` is the first entry that it was sent and has not accepted; that one comes again at ``again_at``,
    and each time after twice the ``pause``.
    A ``learner`` (its start, 0 for a voter) becomes a voter when the entry ``admitted_by``, which is younger than that
    ``start``, is committed and in its log.
    """

    __slots__ = (
        "admitted_by",
        "again_at",
        "heard_at",
        "is_probed",
        "learner",
        "match",
        "next",
        "pause",
        "round",
        "start",
        "tried",
    )

    def __init__(self, following: int, now: float, learner: int = 0) -> None:
        self.match = self.round = self.admitted_by = self.tried = 0
        self.next = following
        self.learner = self.start = learner
        self.is_probed = True
        self.heard_at = now
        self.again_at = self.pause = 0.0

    def most_from(self, first: int) -> int:
        """Return how many entries from ``first`` on it may be sent now: none or a single one where they come again."""
        if self.match < self.tried < first:
            return _MOST_ENTRIES
        if first != self.tried:
            most, self.tried, self.pause = _MOST_ENTRIES, first, _SHORTEST_PAUSE
        elif self.heard_at < self.again_at:
            return 0
        else:
            most, self.pause = 1, min(2 * self.pause, _LONGEST_PAUSE)
        self.again_at = self.heard_at + self.pause
        return most

    def is_in(self, known: int) -> bool:
        """Say whether a learner is a voter from now on, which knows to be committed what is so up to ``known``."""
        return 0 < self.admitted_by <= known


class Leader:
    """One replica's leadership in one term. ``start`` is the index of its first entry, which changes nothing.

    Invariant: an entry counts as committed once a majority has it durably, and only from ``start`` on by counting.
    """

    def __init__(self, log: GroupLog, peers: Sequence[NodeIndex], now: float) -> None:
        self._log = log
        self.term = log.term
        self.start = log.last + 1
        # One that loses its votes while it leads must not count its own first entry as younger than that.
        self.learner = log.learner
        self.followers = {peer: Follower(self.start, now) for peer in peers}
        self.round = 0
        self.beat_at = self.since = now
        # Since its last heartbeat that was due: when it may speak up again, and what it then had to say.
        self._soon = now
        self._told: object = None
        # While it hands over it takes no entries, so that the successor can have all of them.
        self.pauses_until = now
        self.successor: NodeIndex | None = None
        # Reads by the round whose confirmation they wait for, and those that a round is to be begun for.
        self._reads: deque[tuple[int, object]] = deque()
        self.has_new_reads = False

    def renew(self, peers: Sequence[NodeIndex], now: float) -> None:
        """Follow a change of the members: what a new one has is not known."""
        known = self.followers
        self.followers = {peer: known.get(peer) or Follower(self._log.last + 1, now) for peer in peers}
        if self.successor not in self.followers:
            self.successor = None

    def read(self, token: object) -> None:
        """Have ``token`` returned once a round that begins from now on is confirmed."""
        self._reads.append((self.round + 1, token))
        self.has_new_reads = True

    def reads(self) -> list[object]:
        """Return the tokens of all reads that wait, and forget them."""
        tokens = [token for _, token in self._reads]
        self._reads.clear()
        return tokens

    def confirmed_reads(self) -> list[object]:
        """Return the reads that a majority has confirmed."""
        if not self._reads:
            return []
        confirmed = reached([self.round, *[each.round for each in self.followers.values()]], self._learners())
        tokens: list[object] = []
        while self._reads and self._reads[0][0] <= confirmed:
            tokens.append(self._reads.popleft()[1])
        return tokens

    @property
    def has_reads(self) -> bool:
        """Whether reads wait for the followers' word."""
        return bool(self._reads)

    def beat(self, now: float, timing: Timing, commit: int) -> list[tuple[NodeIndex, Heartbeat]]:
        """Begin a round, and let go what nobody needs; return what each follower is told.

        One for reads does not put the next heartbeat off.
        """
        dispensable = self.dispensable()
        self._log.let_go(dispensable)
        if now >= self.beat_at:
            told = commit, dispensable, [(each.match, each.learner) for each in self.followers.values()]
            is_quiet = told == self._told and all(each.match == self._log.last for each in self.followers.values())
            self._soon, self._told = now + timing.heartbeat, told
            self.beat_at = next_period(now, timing.quiet) if is_quiet else self._soon
        self.round += 1
        self.has_new_reads = False
        beats: list[tuple[NodeIndex, Heartbeat]] = []
        for peer, follower in self.followers.items():
            known = min(commit, follower.match)
            # A delayed answer from before the follower's start can make it look admitted, so this is repeated anyway.
            admitted = follower.start if follower.is_in(known) else 0
            beats.append((peer, Heartbeat(self.term, self.round, known, dispensable, admitted)))
        return beats

    def dispensable(self) -> int:
        """Return up to where no replica needs the entries: all have them, or this one cannot send them any more."""
        everywhere = min([self._log.durable, *(each.match for each in self.followers.values())])
        return max(everywhere, self._log.first - 1)

    def committed(self) -> int:
        """Return the index up to which a majority has all entries durably; 0 where that is before this term."""
        matches, learners = [self._log.durable], [self._log.learner > 0]
        for each in self.followers.values():
            matches.append(each.match)
            learners.append(each.learner > 0)
        index = reached(matches, learners)
        return index if index >= self.start else 0

    def heard_at(self, now: float) -> float:
        """Return since when no majority has given a sign; this replica always does."""
        return reached([now, *[each.heard_at for each in self.followers.values()]], self._learners())

    def hears(self, peer: NodeIndex, learner: int, now: float) -> bool:
        """Take note of a sign of life; say whether it counts: not what a learner had said before its start."""
        follower = self.followers[peer]
        if learner != follower.learner:
            if learner > follower.start:
                self.followers[peer] = follower = Follower(self._log.last + 1, now, learner)
            elif learner or not follower.is_in(follower.match):
                return False
            follower.learner = learner
        follower.heard_at = now
        return True

    def is_close(self, peer: NodeIndex) -> bool:
        """Say whether ``peer`` is a voter that lacks no entries but those under way."""
        follower = self.followers[peer]
        behind = self._log.last - follower.match
        return not follower.learner and (not behind or (behind <= _MOST_ENTRIES and not follower.is_probed))

    def newcomers(self) -> list[Follower]:
        """Return the learners for which there is no entry yet that can admit them."""
        return [each for each in self.followers.values() if each.learner and not each.admitted_by]

    def answered(self, peer: NodeIndex, answer: AppendAnswer) -> None:
        """Take a follower's answer to an append in this term."""
        follower = self.followers[peer]
        if answer.is_accepted:
            if answer.at > follower.match:
                follower.match = answer.at
            if follower.next <= follower.match:
                follower.next = follower.match + 1
            follower.is_probed = follower.match < follower.tried and follower.is_probed
        elif answer.at == follower.next - 1 or (answer.at > follower.match and not follower.is_probed):
            hint = min(answer.hint, answer.at - 1, self._log.last)
            # Where it lacks what it had, that counts no more and is sent again.
            follower.match = min(follower.match, hint)
            while hint > max(follower.match, self._log.first - 1) and self._log.term_at(hint) > answer.hint_term:
                hint -= 1
            follower.next = hint + 1
            follower.is_probed = True

    def begin_again(self, peer: NodeIndex) -> None:
        """Take note that what was under way to ``peer`` may be lost."""
        follower = self.followers[peer]
        # One that has accepted nothing in this term is asked where it is; the first entries may be trimmed.
        follower.next = follower.match + 1 if follower.match else self._log.last + 1
        follower.is_probed = True
        follower.tried = 0

    def replicate(self, group: int, first: int, entry: bytes, commit: int, out: Output) -> None:
        """Send what was just appended, ``entry`` at ``first`` and any after it; a heartbeat is to follow soon."""
        if self._soon < self.beat_at:
            self.beat_at = self._soon
        # Mostly it is one entry, and the only one that they lack: all get the same message.
        alone = Append(self.term, first - 1, self.term, (self.term,), (entry,), commit)
        for peer, follower in self.followers.items():
            if follower.is_probed:
                continue
            if follower.next == first == self._log.last and not self._is_far(follower) and follower.most_from(first):
                follower.next += 1
                out.messages.append(Outgoing(group, peer, alone, AT_ONCE))
            else:
                self.append_to(group, peer, commit, out)

    def append_to(self, group: int, peer: NodeIndex, commit: int, out: Output, *, even_empty: bool = False) -> None:
        """Send ``peer`` what it lacks, or have it sent a snapshot."""
        if self.followers[peer].next < self._log.first:
            out.lacking[group, peer] = None
        elif (message := self.next_append(peer, commit, even_empty=even_empty)) is not None:
            out.messages.append(Outgoing(group, peer, message, AT_ONCE))

    def _is_far(self, follower: Follower) -> bool:
        # What it has not answered for must still be there if it is to be sent again.
        return follower.next - follower.match > _MOST_UNANSWERED or follower.match + 1 < self._log.first

    def next_append(self, peer: NodeIndex, commit: int, *, even_empty: bool = False) -> Message | None:
        """Return what ``peer`` lacks, as much as a message holds; None where nothing is to be sent.

        Entries that were trimmed cannot be sent; a follower that lacks them needs a snapshot.
        """
        follower, log = self.followers[peer], self._log
        first = follower.next
        if first < log.first:
            return None
        if first > log.last or (self._is_far(follower) and not follower.is_probed):
            if not even_empty:
                return None
            entries: list[bytes] = []
        elif most := follower.most_from(first):
            entries = log.entries(first, min(log.last, first + most - 1))
        else:
            return None
        if sum(map(len, entries)) > _MOST_BYTES:
            ends = accumulate(map(len, entries))
            entries = entries[: max(1, sum(end <= _MOST_BYTES for end in ends))]
        if first > self.start:
            # These are all its own, and so is the one before.
            previous_term, terms = self.term, (self.term,) * len(entries)
        else:
            previous_term = log.term_at(first - 1)
            terms = tuple([log.term_at(index) for index in range(first, first + len(entries))])
        if not follower.is_probed:
            follower.next += len(entries)
        return Append(self.term, first - 1, previous_term, terms, tuple(entries), commit)

    def _learners(self) -> list[bool]:
        return [self._log.learner > 0, *[each.learner > 0 for each in self.followers.values()]]
