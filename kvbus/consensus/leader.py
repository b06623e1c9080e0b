"""The volatile state of a Raft leader: each follower's replication progress and the pending ReadIndex reads.

A *learner* is a replica that may have lost votes or entries (see :mod:`.quorum`). It identifies itself by a *start
number*, which increases each time that the replica loses its state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import AT_ONCE, AppendEntries, AppendResponse, Heartbeat, Message, Outgoing, Output
from kvbus.consensus.quorum import quorum_value
from kvbus.core.tick import next_period
from kvbus.core.types import NodeIndex

_MAX_APPEND_BYTES = 1 << 20
"""The maximum total size of the entries in one message. A larger entry is sent in a message of its own."""
_MAX_APPEND_ENTRIES = 1024
_MAX_IN_FLIGHT_ENTRIES = 8192
"""The maximum number of unacknowledged entries in flight to one follower."""
_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 0.2, 5.0
"""The bounds of the backoff, in seconds, before entries that a follower has not accepted are sent again."""


class Timing(NamedTuple):
    """Raft's timing parameters, in seconds.

    Attributes:
        heartbeat: The interval between a leader's heartbeats.
        election: The minimum election timeout. The actual timeout is at most twice as long.
        quiet: The longer interval between heartbeats with identical contents. These heartbeats are aligned, so all idle
            groups send them at the same time.
    """

    heartbeat: float = 0.1
    election: float = 1.0
    quiet: float = 0.3


class Follower:
    """The leader's record of one follower's replication progress.

    Attributes:
        match: Raft's matchIndex. The follower's log durably matches the leader's up to this index.
        next: Raft's nextIndex, the index of the next entry to send.
        is_probed: True until the follower accepts an append. Appends are not pipelined during this time.
        heard_at: The time of the follower's last response in this term.
        tried: The index of the first entry that the follower was sent and has not accepted.
        again_at: The time at which the entry ``tried`` may be sent again.
        pause: The backoff before that retransmission. It doubles with each attempt.
        learner: The follower's start number while it is a learner, and 0 when it is a voter.
        start: The latest start number that the follower has reported as a learner.
        admitted_by: The index of an entry that was appended after the follower reported ``start``. The learner
            becomes a voter when it has this entry and the entry is committed.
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

    def send_limit(self, first: int) -> int:
        """Return how many entries, starting at index ``first``, may be sent now.

        A retransmission carries only one entry, and the result is 0 until its backoff has passed.
        """
        if self.match < self.tried < first:
            return _MAX_APPEND_ENTRIES
        if first != self.tried:
            most, self.tried, self.pause = _MAX_APPEND_ENTRIES, first, _MIN_BACKOFF_SECONDS
        elif self.heard_at < self.again_at:
            return 0
        else:
            most, self.pause = 1, min(2 * self.pause, _MAX_BACKOFF_SECONDS)
        self.again_at = self.heard_at + self.pause
        return most

    def is_promoted(self, known: int) -> bool:
        """Return whether the learner becomes a voter when it learns that the entries up to ``known`` are committed."""
        return 0 < self.admitted_by <= known


class Leader:
    """One replica's leader state for one term. ``start`` is the index of the no-op entry that begins the term.

    Invariant: an entry is committed when it is durable on a majority. Only entries from ``start`` onwards are committed
    by counting replicas.
    """

    def __init__(self, log: GroupLog, peers: Sequence[NodeIndex], now: float) -> None:
        self._log = log
        self.term = log.term
        self.start = log.last + 1
        # The leader's own start number if it was a learner when the term began, and otherwise 0. Committing the no-op
        # entry promotes only that learner. If the leader loses state later in the term, the no-op entry predates the
        # loss and must not promote the leader.
        self.learner = log.learner
        self.followers = {peer: Follower(self.start, now) for peer in peers}
        self.round = 0
        self.beat_at = self.since = now
        # The earliest time for the next scheduled heartbeat, and the contents of the previous one.
        self._earliest_heartbeat_at = now
        self._last_heartbeat: object = None
        # During a leader transfer the leader accepts no proposals, so that the target can catch up.
        self.transfer_deadline = now
        self.transfer_target: NodeIndex | None = None
        # The pending reads, each with the heartbeat round that must confirm it. New reads need a new round.
        self._reads: deque[tuple[int, object]] = deque()
        self.has_new_reads = False

    def set_followers(self, peers: Sequence[NodeIndex], now: float) -> None:
        """Change the set of followers. The log of a new follower is unknown and must be probed."""
        known = self.followers
        self.followers = {peer: known.get(peer) or Follower(self._log.last + 1, now) for peer in peers}
        if self.transfer_target not in self.followers:
            self.transfer_target = None

    def read(self, token: object) -> None:
        """Queue a read until a quorum acknowledges a heartbeat round that starts after this call."""
        self._reads.append((self.round + 1, token))
        self.has_new_reads = True

    def drain_reads(self) -> list[object]:
        """Remove all pending reads and return their tokens."""
        tokens = [token for _, token in self._reads]
        self._reads.clear()
        return tokens

    def confirmed_reads(self) -> list[object]:
        """Remove the reads that a quorum has confirmed and return their tokens."""
        if not self._reads:
            return []
        confirmed = quorum_value([self.round, *[each.round for each in self.followers.values()]], self._learners())
        tokens: list[object] = []
        while self._reads and self._reads[0][0] <= confirmed:
            tokens.append(self._reads.popleft()[1])
        return tokens

    @property
    def has_reads(self) -> bool:
        """Whether any reads are waiting for confirmation."""
        return bool(self._reads)

    def start_heartbeat_round(self, now: float, timing: Timing, commit: int) -> list[tuple[NodeIndex, Heartbeat]]:
        """Start a heartbeat round, trim the entries that no replica needs, and return each follower's heartbeat.

        A round that is started for reads does not postpone the next scheduled heartbeat.
        """
        dispensable = self.trimmable_index()
        self._log.trim_if_worthwhile(dispensable)
        if now >= self.beat_at:
            heartbeat_state = commit, dispensable, [(each.match, each.learner) for each in self.followers.values()]
            is_quiet = heartbeat_state == self._last_heartbeat and all(
                each.match == self._log.last for each in self.followers.values()
            )
            self._earliest_heartbeat_at, self._last_heartbeat = now + timing.heartbeat, heartbeat_state
            self.beat_at = next_period(now, timing.quiet) if is_quiet else self._earliest_heartbeat_at
        self.round += 1
        self.has_new_reads = False
        beats: list[tuple[NodeIndex, Heartbeat]] = []
        for peer, follower in self.followers.items():
            known = min(commit, follower.match)
            # A delayed response from before the follower restarted can make the leader believe that the follower is
            # already a voter. Every heartbeat therefore repeats the promotion.
            admitted = follower.start if follower.is_promoted(known) else 0
            beats.append((peer, Heartbeat(self.term, self.round, known, dispensable, admitted)))
        return beats

    def trimmable_index(self) -> int:
        """Return the index up to which logs can be trimmed.

        Every replica has the entries up to that index, or the leader has already trimmed them.
        """
        everywhere = min([self._log.durable, *(each.match for each in self.followers.values())])
        return max(everywhere, self._log.first - 1)

    def quorum_commit_index(self) -> int:
        """Return the highest index that is durable on a quorum, or 0 if that entry is from an earlier term."""
        matches, learners = [self._log.durable], [self._log.learner > 0]
        for each in self.followers.values():
            matches.append(each.match)
            learners.append(each.learner > 0)
        index = quorum_value(matches, learners)
        return index if index >= self.start else 0

    def heard_at(self, now: float) -> float:
        """Return the latest time T such that a quorum has responded at or after T.

        The leader itself counts as having responded at ``now``.
        """
        return quorum_value([now, *[each.heard_at for each in self.followers.values()]], self._learners())

    def record_response(self, peer: NodeIndex, learner: int, now: float) -> bool:
        """Record a response from ``peer``, and return False if the response is stale.

        For example, a response is stale if the peer sent it and has since restarted as a learner.
        """
        follower = self.followers[peer]
        if learner != follower.learner:
            if learner > follower.start:
                self.followers[peer] = follower = Follower(self._log.last + 1, now, learner)
            elif learner or not follower.is_promoted(follower.match):
                return False
            follower.learner = learner
        follower.heard_at = now
        return True

    def is_nearly_caught_up(self, peer: NodeIndex) -> bool:
        """Return whether ``peer`` is a voter that is missing only entries that are in flight."""
        follower = self.followers[peer]
        behind = self._log.last - follower.match
        return not follower.learner and (not behind or (behind <= _MAX_APPEND_ENTRIES and not follower.is_probed))

    def new_learners(self) -> list[Follower]:
        """Return the learners for which no promotion entry has been appended yet."""
        return [each for each in self.followers.values() if each.learner and not each.admitted_by]

    def handle_append_response(self, peer: NodeIndex, answer: AppendResponse) -> None:
        """Update a follower's progress from its AppendEntries response in this term."""
        follower = self.followers[peer]
        if answer.is_accepted:
            if answer.at > follower.match:
                follower.match = answer.at
            if follower.next <= follower.match:
                follower.next = follower.match + 1
            follower.is_probed = follower.match < follower.tried and follower.is_probed
        elif answer.at == follower.next - 1 or (answer.at > follower.match and not follower.is_probed):
            hint = min(answer.hint, answer.at - 1, self._log.last)
            # If the follower has lost entries that it acknowledged, those entries no longer count towards a quorum and
            # are sent again.
            follower.match = min(follower.match, hint)
            while hint > max(follower.match, self._log.first - 1) and self._log.term_at(hint) > answer.hint_term:
                hint -= 1
            follower.next = hint + 1
            follower.is_probed = True

    def restart_probing(self, peer: NodeIndex) -> None:
        """Return ``peer`` to the probing state, because the messages in flight to it may be lost."""
        follower = self.followers[peer]
        # If the follower has accepted nothing in this term, probe from the end of the log, because the first entries
        # may have been trimmed.
        follower.next = follower.match + 1 if follower.match else self._log.last + 1
        follower.is_probed = True
        follower.tried = 0

    def replicate(self, group: int, first: int, entry: bytes, commit: int, out: Output) -> None:
        """Send the newly appended entries to the followers. The first of them is ``entry``, at index ``first``.

        If the group was idle, heartbeats return to their normal interval.
        """
        if self._earliest_heartbeat_at < self.beat_at:
            self.beat_at = self._earliest_heartbeat_at
        # Usually there is one new entry and the followers have all earlier entries. The same message can then be sent
        # to every follower.
        alone = AppendEntries(self.term, first - 1, self.term, (self.term,), (entry,), commit)
        for peer, follower in self.followers.items():
            if follower.is_probed:
                continue
            if (
                follower.next == first == self._log.last
                and not self._is_lagging(follower)
                and follower.send_limit(first)
            ):
                follower.next += 1
                out.messages.append(Outgoing(group, peer, alone, AT_ONCE))
            else:
                self.append_to(group, peer, commit, out)

    def append_to(self, group: int, peer: NodeIndex, commit: int, out: Output, *, even_empty: bool = False) -> None:
        """Send ``peer`` the entries that it lacks. If those entries were trimmed, report that it needs a snapshot."""
        if self.followers[peer].next < self._log.first:
            out.lacking[group, peer] = None
        elif (message := self.next_append(peer, commit, even_empty=even_empty)) is not None:
            out.messages.append(Outgoing(group, peer, message, AT_ONCE))

    def _is_lagging(self, follower: Follower) -> bool:
        # Pipelining requires that unacknowledged entries are still in the log, so that they can be sent again.
        return follower.next - follower.match > _MAX_IN_FLIGHT_ENTRIES or follower.match + 1 < self._log.first

    def next_append(self, peer: NodeIndex, commit: int, *, even_empty: bool = False) -> Message | None:
        """Return the next AppendEntries message for ``peer``, or None if there is nothing to send.

        Trimmed entries cannot be sent. A follower that lacks them needs a snapshot.
        """
        follower, log = self.followers[peer], self._log
        first = follower.next
        if first < log.first:
            return None
        if first > log.last or (self._is_lagging(follower) and not follower.is_probed):
            if not even_empty:
                return None
            entries: list[bytes] = []
        elif most := follower.send_limit(first):
            entries = log.entries(first, min(log.last, first + most - 1))
        else:
            return None
        if sum(map(len, entries)) > _MAX_APPEND_BYTES:
            ends = accumulate(map(len, entries))
            entries = entries[: max(1, sum(end <= _MAX_APPEND_BYTES for end in ends))]
        if first > self.start:
            # These entries and the preceding one are all from the current term.
            previous_term, terms = self.term, (self.term,) * len(entries)
        else:
            previous_term = log.term_at(first - 1)
            terms = tuple([log.term_at(index) for index in range(first, first + len(entries))])
        if not follower.is_probed:
            follower.next += len(entries)
        return AppendEntries(self.term, first - 1, previous_term, terms, tuple(entries), commit)

    def _learners(self) -> list[bool]:
        return [self._log.learner > 0, *[each.learner > 0 for each in self.followers.values()]]
