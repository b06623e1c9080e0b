"""The volatile state of a Raft leader: each follower's replication progress and the pending ReadIndex reads.

A learner (see :mod:`.quorum`) identifies itself by a *learner id*, which increases each time that the replica loses its
state.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import inf
from typing import NamedTuple

from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import (
    IMMEDIATELY,
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    Message,
    Output,
)
from kvbus.consensus.quorum import quorum_value
from kvbus.core.tick import next_period
from kvbus.core.types import NodeIndex

_MAX_APPEND_BYTES = 1 << 20
"""The maximum total size of the entries in one message. A larger entry is sent in a message of its own."""
_MAX_APPEND_ENTRIES = 1024
_MAX_IN_FLIGHT_ENTRIES = 8192
"""The maximum number of unacknowledged entries in flight to one follower."""
_MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.2, 5.0
"""The bounds of the backoff, in seconds, before entries that a follower has not accepted are sent again."""
_MAX_FORMING_SECONDS = 3.0
"""How long the first leader of a group waits for all followers to become voters. One of them may have failed."""


class Timing(NamedTuple):
    """Raft's timing parameters, in seconds.

    Attributes:
        heartbeat_seconds: The interval between a leader's heartbeats.
        election_seconds: The minimum election timeout. The actual timeout is at most twice as long.
        idle_heartbeat_seconds: The longer interval between heartbeats with identical contents. These heartbeats are
            aligned, so all idle groups send them at the same time.
    """

    heartbeat_seconds: float = 0.1
    election_seconds: float = 1.0
    idle_heartbeat_seconds: float = 0.3


@dataclass(slots=True, eq=False)
class Progress:
    """The leader's record of one follower's replication progress.

    Invariant: ``match_index < next_index``.

    Attributes:
        round: The latest heartbeat round that the follower has acknowledged.
        match_index: The follower's log durably matches the leader's up to this index.
        next_index: The index of the next entry to send.
        is_probing: True until the follower accepts an append. Appends are not pipelined during this time.
        responded_at: The time of the follower's last response in this term.
        unacked_index: The index of the first entry that the follower was sent and has not accepted.
        resend_at: The time at which the entry ``unacked_index`` may be sent again.
        backoff_seconds: The backoff before that retransmission. It doubles with each attempt.
        learner_generation: The id under which the follower is a learner, or 0 for a voter.
        last_learner_id: The latest learner generation that the follower has reported.
        promotion_index: The index of an entry that was appended after the follower reported ``last_learner_id``. The
            learner becomes a voter when it has this entry and the entry is committed.
        promotion_round: The first heartbeat round after that entry was appended. A quorum that acknowledges this round
            replaces the commit, which a voter with a full disk could block. It proves just as well that no later term
            had a leader when the learner lost its state.
    """

    next_index: int
    responded_at: float
    learner_generation: int = 0
    last_learner_id: int = 0
    match_index: int = 0
    is_probing: bool = True
    round: int = 0
    unacked_index: int = 0
    resend_at: float = 0.0
    backoff_seconds: float = 0.0
    promotion_index: int = 0
    promotion_round: int = 0

    def send_limit(self, first: int, delay_seconds: float = 0.0) -> int:
        """Return how many entries, starting at index ``first``, may be sent now.

        A retransmission carries only one entry, and the result is 0 until its backoff and the ``delay_seconds`` of a
        congested link have passed.
        """
        if self.match_index < self.unacked_index < first:
            return _MAX_APPEND_ENTRIES
        if first != self.unacked_index:
            limit, self.unacked_index, self.backoff_seconds = _MAX_APPEND_ENTRIES, first, _MIN_BACKOFF_SECONDS
        elif self.responded_at < self.resend_at + delay_seconds:
            return 0
        else:
            limit, self.backoff_seconds = 1, min(2 * self.backoff_seconds, MAX_BACKOFF_SECONDS)
        self.resend_at = self.responded_at + self.backoff_seconds
        return limit

    def is_promoted(self, commit_index: int) -> bool:
        """Return whether the learner becomes a voter when it learns of ``commit_index``."""
        return 0 < self.promotion_index <= commit_index

    def has_forgotten_demotion(self, response: HeartbeatResponse) -> bool:
        """Return whether a learner that is not promoted yet has answered a later heartbeat as a voter.

        A full disk cannot record a demotion, so a restart undoes it.
        """
        return not response.learner_generation and 0 < self.promotion_round <= response.round


class LeaderState:
    """One replica's leader state for one term. ``noop_index`` is the index of the no-op entry that begins the term.

    Invariant: an entry is committed when it is durable on a majority. Only entries from ``noop_index`` onwards are
    committed by counting replicas.

    ``round_trip_seconds`` is the duration of the election. The followers' first responses can take as long.
    """

    def __init__(
        self,
        log: GroupLog,
        peers: Sequence[NodeIndex],
        now: float,
        delays: Mapping[NodeIndex, float],
        round_trip_seconds: float,
    ) -> None:
        self._log, self._delays = log, delays
        self.term = log.term
        self.noop_index = log.last_index + 1
        # The leader's own learner generation if it was a learner when the term began, and otherwise 0. Committing the
        # no-op entry promotes only that learner. If the leader loses state later in the term, the no-op entry predates
        # the loss and must not promote the leader.
        self.learner_generation = log.learner_generation
        self.progress = {peer: Progress(self.noop_index, now + round_trip_seconds) for peer in peers}
        # The positions of the members that abstain. The leader has position 0, and ``progress`` follows.
        self._abstainers: Sequence[int] = ()
        self.round = 0
        # An upper bound of the followers' match indexes.
        self._highest_match_index = 0
        self.heartbeat_at = self.elected_at = now
        # The earliest time for the next scheduled heartbeat, and the contents of the previous one.
        self._earliest_heartbeat_at = now
        self._last_heartbeat: object = None
        # During a leader transfer the leader accepts no proposals, so that the target can catch up.
        self.transfer_deadline = now
        self.transfer_target: NodeIndex | None = None
        # The target of the last transfer, once it has been sent TimeoutNow.
        self.successor: NodeIndex | None = None
        # From this time on, the group is known to be neither forming nor transferring its leadership.
        self.settled_at = now + _MAX_FORMING_SECONDS
        # The pending reads, each with the heartbeat round that must confirm it. New reads need a new round.
        self.pending_reads: deque[tuple[int, object]] = deque()
        self.has_new_reads = False

    def set_followers(self, peers: Sequence[NodeIndex], now: float) -> None:
        """Change the set of followers. The log of a new follower is unknown and must be probed."""
        previous = self.progress
        self.progress = {peer: previous.get(peer) or Progress(self._log.last_index + 1, now) for peer in peers}
        self._abstainers = ()
        if self.transfer_target not in self.progress:
            self.transfer_target = None

    def set_abstainers(self, peers: Sequence[NodeIndex]) -> None:
        """Set the followers that abstain (see :mod:`.quorum`), until the followers change."""
        self._abstainers = [position for position, peer in enumerate(self.progress, 1) if peer in peers]

    def begin_transfer(self, target: NodeIndex, deadline: float) -> None:
        """Record the start of a leader transfer. Congestion can extend it beyond ``deadline``."""
        self.transfer_target, self.transfer_deadline, self.successor, self.settled_at = target, deadline, None, inf

    def is_transferring(self, now: float) -> bool:
        """Return whether a leader transfer is in progress.

        Congestion can delay the successor's election, which would overwrite the entries proposed in the meantime.
        """
        return now < self.transfer_deadline + (0.0 if self.successor is None else self._delays.get(self.successor, 0.0))

    def is_forming(self, now: float) -> bool:
        """Return whether this leader was elected as a learner, as in a new group, and a follower is not a voter yet.

        Such a group cannot elect another leader without this one, so it should not acknowledge writes yet.
        """
        return (
            self.learner_generation > 0
            and now < self.elected_at + _MAX_FORMING_SECONDS
            and any(each.learner_generation or not each.match_index for each in self.progress.values())
        )

    def queue_read(self, token: object) -> None:
        """Queue a read until a quorum acknowledges a heartbeat round that starts after this call."""
        self.pending_reads.append((self.round + 1, token))
        self.has_new_reads = True

    def drain_reads(self) -> list[object]:
        """Remove all pending reads and return their tokens."""
        tokens = [token for _, token in self.pending_reads]
        self.pending_reads.clear()
        return tokens

    def pop_confirmed_reads(self) -> list[object]:
        """Remove the reads that a quorum has confirmed and return their tokens."""
        if not self.pending_reads:
            return []
        confirmed = self._confirmed_round()
        tokens: list[object] = []
        while self.pending_reads and self.pending_reads[0][0] <= confirmed:
            tokens.append(self.pending_reads.popleft()[1])
        return tokens

    def start_heartbeat_round(self, now: float, timing: Timing, commit: int) -> list[tuple[NodeIndex, Heartbeat]]:
        """Start a heartbeat round, trim the entries that no replica needs, and return each follower's heartbeat.

        A round that is started for reads does not postpone the next scheduled heartbeat.
        """
        trim_index = self.trimmable_index()
        self._log.maybe_trim(trim_index)
        if now >= self.heartbeat_at:
            heartbeat_state = (
                commit,
                trim_index,
                [(follower.match_index, follower.learner_generation) for follower in self.progress.values()],
            )
            is_idle = heartbeat_state == self._last_heartbeat and all(
                follower.match_index == self._log.last_index for follower in self.progress.values()
            )
            self._earliest_heartbeat_at, self._last_heartbeat = now + timing.heartbeat_seconds, heartbeat_state
            self.heartbeat_at = (
                next_period(now, timing.idle_heartbeat_seconds) if is_idle else self._earliest_heartbeat_at
            )
        self.round += 1
        self.has_new_reads = False
        heartbeats: list[tuple[NodeIndex, Heartbeat]] = []
        for peer, follower in self.progress.items():
            follower_commit = min(commit, follower.match_index)
            # A delayed response from before the follower restarted can make the leader believe that the follower is
            # already a voter. Every heartbeat therefore repeats the promotion.
            is_promoted = follower.is_promoted(follower_commit) or (
                follower.is_promoted(follower.match_index) and follower.promotion_round <= self._confirmed_round()
            )
            promoted_learner_id = follower.last_learner_id if is_promoted else 0
            heartbeats.append(
                (peer, Heartbeat(self.term, self.round, follower_commit, trim_index, promoted_learner_id))
            )
        return heartbeats

    def trimmable_index(self) -> int:
        """Return the index up to which logs can be trimmed.

        Every replica has the entries up to that index, or the leader no longer has them.
        """
        replicated_index = min(
            [self._log.durable_index, *(follower.match_index for follower in self.progress.values())]
        )
        return max(replicated_index, self._log.first_available_index - 1)

    def awaits_followers(self, commit: int) -> bool:
        """Return whether the commit index cannot pass ``commit`` before a follower acknowledges more entries."""
        return bool(self.progress) and self._highest_match_index <= commit

    def quorum_commit_index(self) -> int:
        """Return the highest index that is durable on a quorum, or 0 if that entry is from an earlier term."""
        matches, has_learner = [self._log.durable_index], self._log.learner_generation > 0
        for follower in self.progress.values():
            matches.append(follower.match_index)
            if follower.learner_generation:
                has_learner = True
        index = quorum_value(matches, self._learner_flags() if has_learner else (), self._abstainers)
        return index if index >= self.noop_index else 0

    def quorum_contact_at(self, now: float) -> float:
        """Return the latest time T such that a quorum has responded at or after T.

        The leader itself counts as having responded at ``now``. A response over a congested link counts as more recent
        by the link's delay, because newer responses may be queued.
        """
        times = [follower.responded_at + self._delays.get(peer, 0.0) for peer, follower in self.progress.items()]
        return min(now, quorum_value([now, *times], self._learner_flags(), self._abstainers))

    def record_response(self, peer: NodeIndex, learner_generation: int, now: float) -> Progress | None:
        """Record a response from ``peer``, and return its progress, or None if the response is stale.

        For example, a response is stale if the peer sent it and has since restarted as a learner.
        """
        follower = self.progress[peer]
        if learner_generation != follower.learner_generation:
            if learner_generation > follower.last_learner_id:
                self.progress[peer] = follower = Progress(self._log.last_index + 1, now, learner_generation)
                follower.last_learner_id = learner_generation
            elif learner_generation or not follower.is_promoted(follower.match_index):
                return None
            follower.learner_generation = learner_generation
        follower.responded_at = now
        return follower

    def is_nearly_caught_up(self, peer: NodeIndex) -> bool:
        """Return whether ``peer`` is a voter that is missing only entries that are in flight."""
        follower = self.progress[peer]
        lag = self._log.last_index - follower.match_index
        return not follower.learner_generation and (not lag or (lag <= _MAX_APPEND_ENTRIES and not follower.is_probing))

    def is_confirmed(self) -> bool:
        """Return whether the no-op entry is durable here, and a quorum has acknowledged a heartbeat of this term."""
        return self._log.durable_index >= self.noop_index and self._confirmed_round() > 0

    def has_confirmed(self, round_number: int) -> bool:
        """Return whether a quorum has acknowledged that heartbeat round, so no later term had a leader before it."""
        return self._confirmed_round() >= round_number

    def new_learners(self) -> list[Progress]:
        """Return the learners for which no promotion entry has been appended yet."""
        return [
            follower
            for follower in self.progress.values()
            if follower.learner_generation and not follower.promotion_index
        ]

    def handle_append_response(self, follower: Progress, response: AppendResponse) -> None:
        """Update a follower's progress from its AppendEntries response in this term."""
        if response.is_accepted:
            if response.log_index > follower.match_index:
                follower.match_index = response.log_index
            if response.log_index > self._highest_match_index:
                self._highest_match_index = response.log_index
            if follower.next_index <= follower.match_index:
                follower.next_index = follower.match_index + 1
            if follower.is_probing:
                follower.is_probing = follower.match_index < follower.unacked_index
        elif response.log_index == follower.next_index - 1 or (
            response.log_index > follower.match_index and not follower.is_probing
        ):
            hint = min(response.hint_index, response.log_index - 1, self._log.last_index)
            # If the follower has lost entries that it acknowledged, those entries no longer count towards a quorum and
            # are sent again.
            follower.match_index = min(follower.match_index, hint)
            lowest = max(follower.match_index, self._log.first_available_index - 1)
            while hint > lowest and (self._log.available_term(hint) or 0) > response.hint_term:
                hint -= 1
            # The follower's last entry is sent again, so that the follower compares its contents.
            follower.next_index = hint if hint > lowest else hint + 1
            follower.is_probing = True
        assert follower.match_index < follower.next_index, "a matched entry is never sent again"

    def restart_probing(self, peer: NodeIndex) -> None:
        """Return ``peer`` to the probing state, because the messages in flight to it may be lost."""
        follower = self.progress[peer]
        # If the follower has accepted nothing in this term, probe from the end of the log, because the first entries
        # may have been trimmed.
        follower.next_index = follower.match_index + 1 if follower.match_index else self._log.last_index + 1
        follower.is_probing = True
        follower.unacked_index = 0

    def replicate(self, group_id: int, first: int, entry: bytes, commit: int, output: Output) -> None:
        """Send the newly appended entries to the followers. The first of them is ``entry``, at index ``first``.

        If the group was idle, heartbeats return to their normal interval.
        """
        if self._earliest_heartbeat_at < self.heartbeat_at:
            self.heartbeat_at = self._earliest_heartbeat_at
        # Usually there is one new entry and the followers have all earlier entries. The same message can then be sent
        # to every follower.
        term, previous_index, is_single = self.term, first - 1, first == self._log.last_index
        single_entry = AppendEntries(term, previous_index, term, (term,), (entry,), commit)
        for peer, follower in self.progress.items():
            if follower.is_probing:
                continue
            if (
                is_single
                and follower.next_index == first
                and (follower.match_index == previous_index or not self._is_lagging(follower))
                and follower.send_limit(first)
            ):
                follower.next_index = first + 1
                output.messages.append((group_id, peer, single_entry, IMMEDIATELY))
            else:
                self.send_append(group_id, peer, commit, output)

    def send_append(
        self, group_id: int, peer: NodeIndex, commit: int, output: Output, *, send_if_empty: bool = False
    ) -> None:
        """Send ``peer`` the entries that it lacks. If those entries are gone, report that it needs a snapshot."""
        if (message := self.next_append(peer, commit, send_if_empty=send_if_empty)) is not None:
            output.messages.append((group_id, peer, message, IMMEDIATELY))
        elif self.progress[peer].next_index < self._log.first_available_index:
            output.needs_snapshot[group_id, peer] = None

    def _is_lagging(self, follower: Progress) -> bool:
        # Pipelining requires that unacknowledged entries are still in memory. Archived entries are sent one message at
        # a time, because the messages in flight could otherwise hold the whole archive.
        unacked = follower.match_index + 1
        return follower.next_index - unacked >= (1 if unacked < self._log.first_index else _MAX_IN_FLIGHT_ENTRIES)

    def next_append(self, peer: NodeIndex, commit: int, *, send_if_empty: bool = False) -> Message | None:
        """Return the next AppendEntries message for ``peer``, or None if there is nothing to send.

        Trimmed entries are read from the archive. A follower that lacks even older entries needs a snapshot.
        """
        follower, log = self.progress[peer], self._log
        first = follower.next_index
        if first < log.first_index and first < log.first_available_index:
            return None
        if first > log.last_index or (self._is_lagging(follower) and not follower.is_probing):
            if not send_if_empty:
                return None
            limit = 0
        elif not (limit := follower.send_limit(first, self._delays.get(peer, 0.0))):
            return None
        previous_term = self.term if first > self.noop_index else log.available_term(first - 1)
        if previous_term is None:
            return None
        terms, entries = log.archived_entries(first, limit) if first < log.first_index else self._read(first, limit)
        if not follower.is_probing:
            follower.next_index += len(entries)
        return AppendEntries(self.term, first - 1, previous_term, terms, entries, commit)

    def _read(self, first: int, limit: int) -> tuple[tuple[int, ...], tuple[bytes, ...]]:
        """Return the terms and contents of the entries from index ``first`` on that fit into one message."""
        log = self._log
        entries = log.entries(first, min(log.last_index, first + limit - 1)) if limit else []
        if sum(map(len, entries)) > _MAX_APPEND_BYTES:
            end_offsets = accumulate(map(len, entries))
            entries = entries[: max(1, sum(end <= _MAX_APPEND_BYTES for end in end_offsets))]
        if first >= self.noop_index:
            return (self.term,) * len(entries), tuple(entries)
        return tuple([log.term_at(index) for index in range(first, first + len(entries))]), tuple(entries)

    def _confirmed_round(self) -> int:
        return quorum_value(
            [self.round, *[each.round for each in self.progress.values()]], self._learner_flags(), self._abstainers
        )

    def _learner_flags(self) -> list[bool]:
        return [
            self._log.learner_generation > 0,
            *[follower.learner_generation > 0 for follower in self.progress.values()],
        ]
