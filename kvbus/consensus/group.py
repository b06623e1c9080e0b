"""The Raft state machine for one replica of one group.

Its inputs are messages and the time. Its outputs are messages and committed entries.

=============  ===========================================================================================
role           behaviour
=============  ===========================================================================================
follower       Appends the leader's entries. Starts a pre-vote after an election timeout without contact.
pre-candidate  Keeps its term. Becomes a candidate if a majority grants its pre-vote.
candidate      Has voted for itself in a new term. Becomes the leader with the votes of a majority.
leader         Replicates and commits entries, and confirms reads. Steps down if no majority has responded
               for an election timeout (CheckQuorum).
=============  ===========================================================================================

The replica follows these rules:

- Votes, vote requests and AppendEntries responses are sent only after the state that they report is durable.
  AppendEntries requests are sent immediately. The response to a pre-vote waits only for a vote in an open election.
- A committed entry is applied even if this replica's own copy is not durable yet. This is safe because a majority
  has the entry. Also, the commit log stores the entry before the record that marks the entry as applied.
- A replica grants no vote within an election timeout of its last contact with a leader, except in a leader transfer.
- If the leader ceases to be a member, its followers forget it and campaign without waiting for an election timeout.
- A follower that avoids its leader *challenges* it with a pre-vote, which only other such followers grant. With a
  majority, it campaigns as in a leader transfer. Unlike a transfer, this needs no link to the leader.
- Just after its start, a replica campaigns only if all connected members that it does not avoid grant its pre-vote. If
  the members were restored from disk images of different ages, the one with the newest log then becomes the leader.
- A voter with a slow disk can respond after every election has timed out. Until the group has a leader, a candidate
  therefore extends its elections by twice the delay of a late vote. During such an election it grants no pre-vote,
  because a rival would otherwise depose it as soon as it had won.
- A replica that may have lost votes or entries is a learner (see :mod:`.quorum`). After the learner has started, the
  leader appends an entry. The learner becomes a voter when it has that entry, and a quorum has acknowledged either
  the entry or a later heartbeat.

Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (2014); Ongaro's thesis for PreVote,
CheckQuorum and ReadIndex.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from math import inf
from random import Random

from kvbus.consensus.catch_up import CatchUp
from kvbus.consensus.leader import LeaderState, Timing
from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import (
    IMMEDIATELY,
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    Message,
    Output,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from kvbus.consensus.quorum import VoteTally
from kvbus.core.types import Lsn, NodeIndex, NodeMask
from kvbus.errors import ReadOnly
from kvbus.ports.raft_log import RaftLog, ReservedVotes

_LEADER_MESSAGES = (AppendEntries, Heartbeat)
_RESPONSES = (AppendResponse, HeartbeatResponse)
_FIRST_ELECTION_SECONDS, _MAX_DOUBLINGS = 1.0, 5
"""The election timeout of a new group, which has no leader whose pauses a longer timeout would have to outlast.

It doubles with each failed election, up to the configured timeout, because the links or the disks may be slow.
"""
_UNANIMOUS_ELECTIONS = 4
"""The number of election timeouts after a start during which a pre-vote needs all connected members."""
_SHUNNED_ELECTIONS = 4
"""The number of election timeouts after the loss of a leader during which an avoided member gets no pre-vote."""
_MAX_VOTE_DELAY_ELECTIONS = 8
"""The number of election timeouts by which late votes can extend a candidacy."""


class Role(Enum):
    """The role of a replica in its group. The module's docstring describes each role."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Group:
    """One replica of a Raft group.

    Invariants:

    - ``role`` is ``LEADER`` exactly if ``leader_state`` is set, and exactly if ``leader`` is this replica.
    - A leader stays in the term in which it was elected, and only appends to its log.
    - While the log is complete, ``log.applied_index <= commit_index``. A leader also has ``commit_index <=
      log.last_index``. A follower may not, because a snapshot can restart its log below its commit index.
    - ``commit_index`` decreases only if an append is rolled back or the replica discards its data.

    Args:
        members: All replicas, including this one. Members that come earlier in the list have shorter election timeouts.
        incarnation: A number that increases with each restart of the node, even if the disk was replaced.
        move_epoch: Identifies the rebalancing move that brought the replica to this node, or is 0 if there was no move.
            See :class:`.GroupLog`.
        delays: The seconds by which the timeouts for each peer are extended, because its link is congested. The caller
            keeps this mapping up to date. Safety does not depend on any timeout.
        connected: Returns the nodes to which this node has a link.
        rank: Returns how much this node avoids a member as a leader, or 0 if it does not.
        reserved_votes: Stores the term and the vote while the commit log is full.
        may_vote: Returns whether the replica may take part in an election.
        check_new_leader: Is called before the replica follows another leader, and may raise ``DivergenceError``.
    """

    def __init__(
        self,
        group_id: int,
        me: NodeIndex,
        members: Sequence[NodeIndex],
        log: RaftLog,
        now: float,
        *,
        random: Random,
        timing: Timing,
        incarnation: int = 1,
        move_epoch: int = 0,
        delays: Mapping[NodeIndex, float] | None = None,
        connected: Callable[[], NodeMask] = int,
        rank: Callable[[NodeIndex], int] = lambda member: 0,
        reserved_votes: ReservedVotes | None = None,
        may_vote: Callable[[], bool] = lambda: True,
        check_new_leader: Callable[[], None] = lambda: None,
    ) -> None:
        self.group_id = group_id
        self.log = GroupLog(log, group_id, incarnation, move_epoch, reserved_votes)
        self.role = Role.FOLLOWER
        self.leader: NodeIndex | None = None
        self.commit_index = self.log.applied_index
        self.leader_state: LeaderState | None = None
        self.me, self._peers = me, tuple(member for member in members if member != me)
        self._member_position, self._member_count = list(members).index(me), len(members)
        self._random, self._timing = random, timing
        self._delays: Mapping[NodeIndex, float] = {} if delays is None else delays
        # The time of the last contact with a leader, and the last time at which a leader was known to have a majority.
        self._leader_contact_at, self._leader_active_at = now - timing.election_seconds, now
        # The votes received as a pre-candidate or a candidate.
        self._votes = VoteTally(self._member_count)
        # The extra time for which a candidate waits, because votes have been late since the group last had a leader.
        self._vote_delay, self._campaigned_at = 0.0, now
        self._connected, self._rank = connected, rank
        self._may_vote, self._check_new_leader = may_vote, check_new_leader
        self._challenge_at = now
        self._abstainers: Sequence[NodeIndex] = ()
        # It becomes -inf as soon as the group has a leader.
        self._unanimous_until = now + _UNANIMOUS_ELECTIONS * timing.election_seconds
        # The read index and the tokens of the reads that a quorum has confirmed and that wait for entries to apply.
        self.confirmed_reads: deque[tuple[int, list[object]]] = deque()
        # It becomes None once this replica has had every committed entry. A sole replica always has them.
        self._catch_up = CatchUp(self.log, timing.election_seconds) if self._peers else None
        self._election_at = self._election_timeout = 0.0
        self._reset_election_timer(now)

    def set_members(self, members: Sequence[NodeIndex], now: float, output: Output) -> None:
        """Change the group's members.

        A new member must either have the state of the replica that it replaces, or be a learner.
        """
        peers = tuple(member for member in members if member != self.me)
        if set(peers) != set(self._peers):
            self._peers, self._member_count, self._abstainers = peers, len(members), ()
            self._abandon_election()
            if self.leader_state is not None:
                self.leader_state.set_followers(peers, now)
                for peer in peers:
                    self._send_append(peer, output, send_if_empty=True)
        self._member_position = list(members).index(self.me)
        if self.leader is not None and self.leader not in members:
            self._become_follower(now, None, output)
            self._leader_contact_at = now - self._timing.election_seconds
            # The first member waits until the others know of the change, and each further one waits for its turn.
            self._election_at = now + self._timing.heartbeat_seconds * (1 + 2 * self._member_position)

    def skip_election_timeout(self, now: float) -> None:
        """Start an election at the next poll, because no other node can be the leader."""
        self._election_at = now

    def set_abstainers(self, nodes: NodeMask) -> None:
        """Set the members that abstain (see :mod:`.quorum`), until the members change."""
        self._abstainers = [peer for peer in self._peers if nodes >> peer & 1]
        if self.leader_state is not None:
            self.leader_state.set_abstainers(self._abstainers)

    def stop(self, now: float, output: Output) -> None:
        """Stop participating in the group, because another node has replaced this replica."""
        self._become_follower(now, None, output)

    def skip_to_term(self, term: int, now: float, output: Output) -> None:
        """Become a follower in a higher term, which has no leader.

        Raises:
            ReadOnly: The disk is full. Nothing was changed.
        """
        self.log.save_hard_state(term, 0)
        self._become_follower(now, None, output)

    def discard_log(self, now: float, output: Output) -> None:
        """Step down and become a learner without entries. Only a replica that stores no data may do this.

        Raises:
            ReadOnly: The disk is full. The replica is now a learner, and has kept its entries.
        """
        self._become_follower(now, None, output)
        self.log.clear()
        self.commit_index = 0

    def check_invariants(self) -> None:
        """Assert the invariants of this class. Only the simulator calls this, because a faulty peer can break some."""
        log, leader_state = self.log, self.leader_state
        log.check_invariants()
        assert (self.role is Role.LEADER) == (leader_state is not None) == (self.leader == self.me), "roles disagree"
        assert not log.is_complete or log.applied_index <= self.commit_index, "only committed entries are applied"
        if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            assert self.leader is None, "a replica that campaigns follows no leader"
        if self.role in (Role.CANDIDATE, Role.LEADER):
            assert log.vote == self.me + 1, "a candidate has voted for itself"
        if leader_state is not None:
            assert leader_state.term == log.term == log.term_at(log.last_index), "a leader's log ends in its term"
            assert leader_state.noop_index <= log.last_index, "a leader never truncates its log"
            assert self.commit_index <= log.last_index, "a leader has every committed entry"
            assert set(leader_state.progress) == set(self._peers), "a leader tracks every peer"
            for follower in leader_state.progress.values():
                assert follower.match_index <= log.last_index, "a follower matches only entries that the leader has"

    # ── timers and persistence ──

    def tick(self, now: float, output: Output) -> float:
        """Send heartbeats, start a pre-vote or step down if that is due, and return when to call again.

        The caller must also call this method after it has submitted new reads.
        """
        self._report_applicable(output)
        if self.log.pins:
            self._advance_pins(now)
        leader_state = self.leader_state
        if leader_state is None:
            if not self._wants_other_leader():
                self._challenge_at = now + self._timing.heartbeat_seconds * self._member_position
            elif now >= self._challenge_at and self.log.is_complete:
                # The replica keeps following, because the other voters may be content with the leader.
                self._challenge_at = now + self._election_timeout / 2
                self._request_pre_votes(output)
                self._votes.add_vote(self.me, self.log.learner_generation > 0)
            if now >= self._election_at:
                if now < self._election_at + self._awaited_delay():
                    return now + self._timing.heartbeat_seconds
                if self._is_storing_vote:
                    # The election has not failed, because the vote or the request for votes has not been sent yet.
                    self._reset_election_timer(now)
                else:
                    self._start_pre_vote(now, output)
        elif self.log.learner_generation > leader_state.learner_generation:
            # The leader has lost state during its term.
            self._become_follower(now, None, output)
        elif leader_state.quorum_contact_at(now) < now - self._timing.election_seconds:
            # CheckQuorum has failed.
            self._become_follower(now, None, output)
        elif now >= leader_state.heartbeat_at or leader_state.has_new_reads:
            for peer, heartbeat in leader_state.start_heartbeat_round(now, self._timing, self.commit_index):
                self._send(output, peer, heartbeat)
            self._promote_learners(leader_state, now, output)
            self._advance_commit_and_reads(output)
        return self._election_at if self.leader_state is None else self.leader_state.heartbeat_at

    def discount_own_pause(self, seconds: float, now: float) -> None:
        """Keep the ``seconds`` in which this node did not run from counting as the silence of the other members."""
        self._election_at = min(self._election_at + seconds, now + self._election_timeout)
        self._leader_active_at = min(self._leader_active_at + seconds, now)
        for follower in () if self.leader_state is None else self.leader_state.progress.values():
            # A new leader has set the times ahead, to allow for the first round trip.
            follower.responded_at = max(follower.responded_at, min(follower.responded_at + seconds, now))

    def _wants_other_leader(self) -> bool:
        return self.leader is not None and self._is_outranked(self.leader)

    def _is_outranked(self, member: NodeIndex) -> bool:
        """Return whether this replica avoids ``member``, and has better links to a majority without it."""
        if not (rank := self._rank(member)):
            return False
        connected = self._connected()
        better = [peer for peer in self._peers if connected >> peer & 1 and self._rank(peer) < rank]
        return 2 * (1 + len(better)) > self._member_count

    @property
    def _is_storing_vote(self) -> bool:
        """Whether an election may be waiting for this replica's disk."""
        return self.leader is None and self.log.has_unsynced_vote

    def _awaited_delay(self) -> float:
        """Return by how long the leader's heartbeats, or the votes for this candidate, may be delayed."""
        if self.role is Role.CANDIDATE:
            return self._vote_delay + max((self._delays.get(peer, 0.0) for peer in self._peers), default=0.0)
        return 0.0 if self.leader is None else self._delays.get(self.leader, 0.0)

    def _advance_pins(self, now: float) -> None:
        """Advance each follower's pin as the follower catches up from the log, and release stalled pins.

        A pin prevents trimming of the log entries that a follower will need after it has installed a snapshot.
        """
        progress = {} if self.leader_state is None else self.leader_state.progress
        for peer, (index, _) in list(self.log.pins.items()):
            if peer in progress and progress[peer].match_index > index:
                self.log.pin(peer, progress[peer].match_index, now)
        self.log.expire_pins(now - max(self._delays.values(), default=0.0))

    def persisted(self, lsn: Lsn, now: float, output: Output) -> None:
        """Record that the node's commit log is durable up to ``lsn``."""
        self.log.persisted(lsn)
        if self.leader is None and self.role is Role.CANDIDATE and self.log.hard_state_lsn <= lsn:
            self._count_vote(self.me, self.log.learner_generation > 0, now, output)
        if self.leader_state is not None and not self.leader_state.awaits_followers(self.commit_index):
            self._advance_commit_and_reads(output)

    def append_failed(self, now: float, output: Output) -> None:
        """Reload the log after an append failed because the disk was full."""
        # The reload restores entries that the failed append had overwritten. Those entries were never committed, so the
        # commit index must not stay above the durable index.
        self.commit_index = min(self.commit_index, self.log.durable_index)
        self.log.reload()
        self.commit_index = max(self.commit_index, self.log.applied_index)
        # Followers may have an entry that the leader has lost. The leader steps down, because it could otherwise append
        # a different entry with the same index and term.
        if self._peers or self.leader_state is None or self.log.last_index < self.leader_state.noop_index:
            self._name_successor(output)
            self._become_follower(now, None, output)

    def reconnected(self, peer: NodeIndex, output: Output) -> None:
        """Probe ``peer`` again after a reconnect, because messages in flight on the old link may be lost."""
        if self.leader_state is not None and peer in self.leader_state.progress:
            self.leader_state.restart_probing(peer)
            self._send_append(peer, output, send_if_empty=True)

    # ── requests from the node ──

    def propose(self, entries: Sequence[bytes], output: Output) -> int:
        """Append and replicate ``entries``, and return the index of the first one. The replica must be the leader.

        Raises:
            ReadOnly: The disk is full. Nothing was appended.
        """
        leader_state = self.leader_state
        assert leader_state is not None, "only a leader proposes"
        assert leader_state.term == self.log.term, "a leader steps down when its term ends"
        first = self.log.last_index + 1
        self.log.append(first, [leader_state.term] * len(entries), entries)
        leader_state.replicate(self.group_id, first, entries[0], self.commit_index, output)
        return first

    def request_read_index(self, token: object) -> None:
        """Start a linearizable read (ReadIndex). The replica must be the leader.

        ``token`` appears in ``Output.ready_reads`` as soon as a local read sees every entry that was committed before
        this call.
        """
        assert self.leader_state is not None, "only a leader confirms reads"
        self.leader_state.queue_read(token)

    @property
    def applicable_index(self) -> int:
        """The highest index that is committed and is in this replica's log, and can therefore be applied."""
        log = self.log
        if not log.is_complete:
            return 0
        return self.commit_index if self.commit_index < log.last_index else log.last_index

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this replica is the leader and has committed an entry of its term, so its commit index is current."""
        return self.leader_state is not None and self.commit_index >= self.leader_state.noop_index

    @property
    def has_caught_up(self) -> bool:
        """Whether this replica has had every committed entry at some time since it started."""
        return self._catch_up is None

    def release_reads(self, output: Output) -> None:
        """Release the confirmed reads whose read index has been applied. Call this after applying entries."""
        while self.confirmed_reads and self.confirmed_reads[0][0] <= self.log.applied_index:
            output.ready_reads += self.confirmed_reads.popleft()[1]

    def accepts_proposals(self, now: float) -> bool:
        """Return whether this replica is the leader, its group has formed, and no leader transfer is in progress."""
        state = self.leader_state
        return state is not None and (
            now >= state.settled_at or not (state.is_transferring(now) or state.is_forming(now))
        )

    def has_follower_needing_snapshot(self, peers: NodeMask) -> bool:
        """Return whether this replica is the leader and a follower in ``peers`` needs a snapshot."""
        progress = {} if self.leader_state is None else self.leader_state.progress
        first = self.log.first_available_index
        return any(peers >> peer & 1 and follower.next_index < first for peer, follower in progress.items())

    def leader_active_at(self, now: float) -> float:
        """Return the last time at which this replica knew of a leader that was in contact with a majority.

        If the replica has never known such a leader, return the time at which the replica started.
        """
        if self.leader_state is not None:
            return self.leader_state.quorum_contact_at(now)
        return min(now, self._leader_active_at + self._awaited_delay())

    def transfer_leadership(self, target: NodeIndex, now: float, output: Output) -> bool:
        """Start a leader transfer to ``target``, and return whether it was started.

        The target must be a voter that is nearly up to date. The leader stops accepting proposals, and sends TimeoutNow
        when the target has all entries.

        Source: Ongaro's thesis, 3.10.
        """
        leader_state = self.leader_state
        if leader_state is None or not self.accepts_proposals(now) or not leader_state.is_nearly_caught_up(target):
            return False
        # Writes pause meanwhile, so the target gets half of the time to catch up, and the rest only for its election.
        leader_state.begin_transfer(target, now + self._timing.election_seconds / 2)
        self._maybe_send_timeout_now(leader_state, output)
        return True

    def _maybe_send_timeout_now(self, leader_state: LeaderState, output: Output) -> None:
        target = leader_state.transfer_target
        if target is not None and leader_state.progress[target].match_index >= self.log.last_index:
            self._send(output, target, TimeoutNow(leader_state.term))
            leader_state.transfer_target, leader_state.successor = None, target
            leader_state.transfer_deadline += self._timing.election_seconds / 2

    # ── messages ──

    def step(self, peer: NodeIndex, message: Message, now: float, output: Output) -> None:
        """Handle a message from another replica."""
        try:
            if message.term != self.log.term:
                self._step(peer, message, now, output)
            elif self.leader_state is not None and isinstance(message, _RESPONSES):
                self._handle_response(self.leader_state, peer, message, now, output)
            elif isinstance(message, _LEADER_MESSAGES):
                self._step_follower(peer, message, now, output)
            else:
                self._step(peer, message, now, output)
        except ReadOnly:
            # The disk is full. Treat the message as lost, with no state change and no response. A message from the
            # leader still counts as contact with the leader.
            if isinstance(message, _LEADER_MESSAGES):
                with suppress(ReadOnly):
                    self._record_leader_contact(peer, now, output)

    def _step(self, peer: NodeIndex, message: Message, now: float, output: Output) -> None:
        """Handle a message of another term, or one that belongs to an election."""
        if isinstance(message, RequestVote):
            self._handle_vote_request(peer, message, now, output)
            return
        if isinstance(message, VoteResponse) and message.is_pre_vote and message.is_granted:
            if message.term == self.log.term + 1 and (self.role is Role.PRE_CANDIDATE or self._wants_other_leader()):
                self._count_vote(peer, message.learner_generation > 0, now, output)
            return
        if message.term < self.log.term:
            if isinstance(message, _LEADER_MESSAGES):
                # The newer term in the response makes the stale leader step down.
                rejection = AppendResponse(self.log.term, 0, False, learner_generation=self.log.learner_generation)
                self._send(output, peer, rejection, self.log.hard_state_lsn)
            return
        if message.term > self.log.term:
            self.log.save_hard_state(message.term, 0)
            self._become_follower(now, None, output)
        if isinstance(message, _LEADER_MESSAGES):
            self._step_follower(peer, message, now, output)
        elif isinstance(message, VoteResponse):
            if message.is_granted and self.role is Role.CANDIDATE:
                self._count_vote(peer, message.learner_generation > 0, now, output)
            elif message.is_granted and self.role is Role.PRE_CANDIDATE:
                # A vote needs two fsyncs, so a slow disk could make every election time out.
                limit = _MAX_VOTE_DELAY_ELECTIONS * self._timing.election_seconds
                self._vote_delay = min(2 * (now - self._campaigned_at), limit)
        elif isinstance(message, TimeoutNow) and self.log.is_complete:
            self._campaign(now, output, is_leader_transfer=True)

    def _step_follower(self, leader: NodeIndex, message: AppendEntries | Heartbeat, now: float, output: Output) -> None:
        self._record_leader_contact(leader, now, output)
        assert self.role is Role.FOLLOWER, "only a follower lets another replica change its log"
        if self._catch_up is not None:
            self._catch_up.observe(message)
        if isinstance(message, AppendEntries):
            self._handle_append_entries(leader, message, output)
        else:
            self._handle_heartbeat(leader, message, output)
        if self._catch_up is not None and self._catch_up.has_caught_up(message, now):
            self._catch_up = None

    def _handle_append_entries(self, leader: NodeIndex, message: AppendEntries, output: Output) -> None:
        """Append the leader's entries if the log matches at ``previous_index``, and reject them otherwise."""
        log = self.log
        term, previous_index, previous_term, terms, entries, commit = message
        if not log.maybe_append(previous_index, previous_term, terms, entries, self.commit_index):
            hint = log.find_conflict_by_term(previous_index, previous_term, self.commit_index)
            rejection = AppendResponse(term, previous_index, False, hint, log.term_at(hint), log.learner_generation)
            self._send(output, leader, rejection, log.hard_state_lsn)
            return
        match_index = previous_index + len(terms)
        response = AppendResponse(term, match_index, True, 0, 0, log.learner_generation)
        self._send(output, leader, response, max(log.hard_state_lsn, log.append_lsn))
        self._commit_to(commit if commit < match_index else match_index, output)

    def _handle_heartbeat(self, leader: NodeIndex, message: Heartbeat, output: Output) -> None:
        log = self.log
        if log.learner_generation and log.learner_generation == message.promoted_learner_id:
            if not log.vote:
                # This replica may have voted for another candidate in this term and lost the record of that vote.
                log.save_hard_state(message.term, leader + 1)
            log.promote()
            # An earlier challenge may have failed only because this replica's vote did not count.
            self._challenge_at = -inf
        self._send(
            output, leader, HeartbeatResponse(message.term, message.round, log.learner_generation), log.hard_state_lsn
        )
        # A learner ignores the heartbeat's commit index. The leader derives that index from what the replica once
        # acknowledged, but the learner may have lost those entries or been restored with different ones.
        if not log.learner_generation:
            self._commit_to(message.commit, output)
        log.maybe_trim(message.trim_index)

    def _record_leader_contact(self, leader: NodeIndex, now: float, output: Output) -> None:
        if self.leader != leader:
            self._check_new_leader()
            self._become_follower(now, leader, output)
            self._unanimous_until, self._vote_delay = -inf, 0.0
            output.leader_changes += 1
        self._leader_contact_at = self._leader_active_at = now
        self._election_at = now + self._election_timeout

    def _handle_response(
        self,
        leader_state: LeaderState,
        peer: NodeIndex,
        message: AppendResponse | HeartbeatResponse,
        now: float,
        output: Output,
    ) -> None:
        if (follower := leader_state.record_response(peer, message.learner_generation, now)) is None:
            if isinstance(message, HeartbeatResponse) and leader_state.progress[peer].has_forgotten_demotion(message):
                # Only a new term can tell the follower's further responses from those before its demotion.
                self._become_follower(now, None, output)
            return
        if isinstance(message, AppendResponse):
            leader_state.handle_append_response(follower, message)
            if follower.next_index <= self.log.last_index:
                self._send_append(peer, output)
            if now < leader_state.transfer_deadline:
                self._maybe_send_timeout_now(leader_state, output)
            if follower.match_index <= self.commit_index and not leader_state.pending_reads:
                # The other followers have already committed these entries.
                return
        else:
            follower.round = max(follower.round, message.round)
            if follower.match_index < self.log.last_index:
                # The entries that the follower lacks are either in flight or lost. Send an append to find out which,
                # even if the append is empty. The follower rejects the append if the entries were lost.
                self._send_append(peer, output, send_if_empty=True)
            if not leader_state.pending_reads:
                return
        self._advance_commit_and_reads(output)

    def _handle_vote_request(self, peer: NodeIndex, message: RequestVote, now: float, output: Output) -> None:
        """Respond to a request for a vote or a pre-vote.

        Safety needs three rules: ``may_vote``, :meth:`.GroupLog.grant_vote`, and a response that waits until the vote
        is durable. The other methods that this one calls only prefer one leader to another.
        """
        if not self._may_vote():
            return
        log, has_newer_term = self.log, message.term > self.log.term
        agrees_to_depose = peer != self.leader and self._wants_other_leader()
        is_considered = message.is_leader_transfer or self._welcomes_election(peer, message, agrees_to_depose, now)
        is_granted = is_considered and log.grant_vote(peer, message)
        if is_considered and not message.is_pre_vote:
            if has_newer_term:
                self._become_follower(now, None, output, keep_timer=True)
            if is_granted:
                self._reset_election_timer(now)
        elif is_granted:
            self._yield_to(peer, agrees_to_depose, now)
        term = message.term if is_granted else log.term
        # A pre-vote promises nothing. However, if it overtook a vote, it would end the election that needs that vote.
        self._send(
            output,
            peer,
            VoteResponse(term, is_granted, message.is_pre_vote, log.learner_generation),
            IMMEDIATELY if message.is_pre_vote and not self._is_storing_vote else log.hard_state_lsn,
        )
        if agrees_to_depose and message.is_leader_transfer and has_newer_term and not is_granted:
            self._take_over_deposal(now, output)

    # ── preferences for a leader, on which safety does not depend ──

    def _welcomes_election(self, peer: NodeIndex, message: RequestVote, agrees_to_depose: bool, now: float) -> bool:
        """Return whether this replica wants an election now, and would accept ``peer`` as its winner."""
        lease_seconds = self._timing.election_seconds + (0.0 if self.leader in (None, peer) else self._awaited_delay())
        is_in_lease = self.leader_state is not None or now < self._leader_contact_at + lease_seconds
        if not message.is_pre_vote:
            return not is_in_lease
        # A deposed leader has the longest log, so it would often win again. It may if no other member does.
        shunned_until = self._leader_contact_at + _SHUNNED_ELECTIONS * self._timing.election_seconds
        is_shunned = now < shunned_until and self._is_outranked(peer)
        # A slow voter sends its vote and its pre-vote together, so a rival would depose each winner at once.
        is_rival = self.role is Role.CANDIDATE and self._vote_delay > 0
        return (agrees_to_depose or not is_in_lease) and not (is_shunned or is_rival)

    def _yield_to(self, peer: NodeIndex, is_challenge: bool, now: float) -> None:
        """Withdraw in favour of ``peer``, which has received a pre-vote, because two candidates would split the vote.

        If their requests have crossed, only one of them may withdraw, or neither wins. A pre-candidate never withdraws
        for an avoided member, whose election is likely to fail.
        """
        if is_challenge:
            self._challenge_at = now + self._election_timeout / 2
            if peer < self.me:
                self._votes = VoteTally(self._member_count)
        if self.role is Role.PRE_CANDIDATE and peer < self.me and not self._is_outranked(peer):
            self._abandon_election()

    def _name_successor(self, output: Output) -> None:
        """As a leader that must step down, tell the best voter to campaign, which saves an election timeout."""
        progress, connected = {} if self.leader_state is None else self.leader_state.progress, self._connected()
        if voters := [peer for peer, each in progress.items() if connected >> peer & 1 and not each.learner_generation]:
            successor = min(voters, key=lambda peer: (self._rank(peer), -progress[peer].match_index))
            self._send(output, successor, TimeoutNow(self.log.term))

    def _take_over_deposal(self, now: float, output: Output) -> None:
        """Campaign in place of a challenger that lacks a recent entry and cannot win without this replica's vote."""
        is_needed = self._member_count - 1 == self._member_count // 2 + 1
        if is_needed and self.log.is_complete:
            self._campaign(now, output, is_leader_transfer=True)

    # ── elections ──

    def _start_pre_vote(self, now: float, output: Output) -> None:
        """Start a pre-vote, which keeps a replica that rejoins the group from disrupting a working leader."""
        self._become_follower(now, None, output)
        if not self._peers:
            with suppress(ReadOnly):
                self.log.resume_after_applied()
        if not (self.log.is_complete and self._may_vote()):
            return
        self.role = Role.PRE_CANDIDATE
        self._request_pre_votes(output)
        self._count_vote(self.me, self.log.learner_generation > 0, now, output)

    def _request_pre_votes(self, output: Output) -> None:
        log, self._votes = self.log, VoteTally(self._member_count)
        request = RequestVote(log.term + 1, log.last_index, log.term_at(log.last_index), is_pre_vote=True)
        for peer in self._peers:
            self._send(output, peer, request, log.hard_state_lsn)

    def _campaign(self, now: float, output: Output, *, is_leader_transfer: bool = False) -> None:
        log = self.log
        try:
            # A leader must append entries, so a replica whose commit log is full does not campaign.
            log.replace_hard_state(log.term + 1, self.me + 1)
        except ReadOnly:
            self._abandon_election()
            return
        self._become_follower(now, None, output)
        self.role, self._votes, self._campaigned_at = Role.CANDIDATE, VoteTally(self._member_count), now
        request = RequestVote(
            log.term, log.last_index, log.term_at(log.last_index), is_leader_transfer=is_leader_transfer
        )
        for peer in self._peers:
            self._send(output, peer, request, log.hard_state_lsn)

    def _count_vote(self, voter: NodeIndex, is_learner: bool, now: float, output: Output) -> None:
        """Count a vote. In an election, this replica's own vote is counted only after it is durable."""
        if not (self.log.is_complete and self._may_vote()):
            # The replica has discarded its data or learned of a loss since it requested the votes.
            self._abandon_election()
        elif self._votes.add_vote(voter, is_learner, self._abstainers):
            if self.role is Role.CANDIDATE:
                self._become_leader(now, output)
            elif self.role is Role.FOLLOWER:
                # A majority has granted the challenge.
                self._campaign(now, output, is_leader_transfer=True)
            elif now >= self._unanimous_until or self._has_all_connected_votes():
                self._campaign(now, output)

    def _has_all_connected_votes(self) -> bool:
        connected = self._connected()
        return all(self._votes.has_granted(peer) or self._rank(peer) for peer in self._peers if connected >> peer & 1)

    def _abandon_election(self) -> None:
        """Return a pre-candidate or a candidate to the follower role. Its election timer keeps running."""
        if self.role is not Role.LEADER:
            self.role = Role.FOLLOWER

    def _become_leader(self, now: float, output: Output) -> None:
        assert self.log.is_complete, "a leader has all its data"
        assert self.role is Role.CANDIDATE, "only a candidate becomes the leader"
        assert self.log.vote == self.me + 1, "a leader has voted for itself"
        campaigned_at = self._election_at - self._election_timeout
        leader_state = LeaderState(self.log, self._peers, now, self._delays, now - campaigned_at)
        try:
            self.log.append(leader_state.noop_index, [leader_state.term], [b""])
        except ReadOnly:
            self._become_follower(now, None, output)
            return
        leader_state.set_abstainers(self._abstainers)
        self.role, self.leader_state, self.leader = Role.LEADER, leader_state, self.me
        self._unanimous_until, self._vote_delay = -inf, 0.0
        output.leader_changes += 1
        for peer in self._peers:
            self._send_append(peer, output)

    def _become_follower(
        self, now: float, leader: NodeIndex | None, output: Output, *, keep_timer: bool = False
    ) -> None:
        if self.leader_state is not None:
            self._leader_active_at = self.leader_state.quorum_contact_at(now)
            output.dropped_reads += self.leader_state.drain_reads()
            self.leader_state = None
        self.role, self.leader = Role.FOLLOWER, leader
        if not keep_timer:
            self._reset_election_timer(now)

    def _reset_election_timer(self, now: float) -> None:
        """Choose a randomized election timeout and restart the timer. The first member's timeout is the shortest."""
        seconds = self._timing.election_seconds
        if self.leader is None and not self.log.last_index:
            seconds = min(seconds, _FIRST_ELECTION_SECONDS * 2 ** min(self.log.term, _MAX_DOUBLINGS))
        self._election_timeout = seconds * (1 + (self._member_position + self._random.random()) / self._member_count)
        self._election_at = now + self._election_timeout

    # ── leader ──

    def _promote_learners(self, leader_state: LeaderState, now: float, output: Output) -> None:
        """If there are new learners, append the empty entry that they need to become voters (:class:`.Progress`)."""
        if not leader_state.is_transferring(now) and (learners := leader_state.new_learners()):
            with suppress(ReadOnly):
                index = self.propose([b""], output)
                for follower in learners:
                    follower.promotion_index, follower.promotion_round = index, leader_state.round + 1

    def _advance_commit_and_reads(self, output: Output) -> None:
        """Advance the commit index and confirm reads according to the responses of a quorum."""
        leader_state = self.leader_state
        if leader_state is None:
            return
        if self.commit_index < self.log.last_index:
            self._commit_to(leader_state.quorum_commit_index(), output)
        if self._catch_up is not None and self.has_committed_in_term:
            self._catch_up = None
        # Beside a member with a full disk, the no-op entry cannot be committed until the leader is a voter.
        if 0 < self.log.learner_generation == leader_state.learner_generation and (
            self.has_committed_in_term or leader_state.is_confirmed()
        ):
            with suppress(ReadOnly):
                self.log.promote()
        if leader_state.pending_reads and self.has_committed_in_term and (tokens := leader_state.pop_confirmed_reads()):
            self.confirmed_reads.append((self.commit_index, tokens))
            self.release_reads(output)
            self._report_applicable(output)

    def _commit_to(self, index: int, output: Output) -> None:
        if index > self.commit_index:
            self.commit_index = index
            output.groups_to_apply[self.group_id] = None

    def _report_applicable(self, output: Output) -> None:
        """Report in ``output`` that this group has entries to apply.

        Each tick repeats the report until the entries are applied. On a full disk, an attempt to apply them can
        fail or be rolled back.
        """
        if self.applicable_index > self.log.applied_index:
            output.groups_to_apply[self.group_id] = None

    def _send_append(self, peer: NodeIndex, output: Output, *, send_if_empty: bool = False) -> None:
        assert self.leader_state is not None, "only a leader sends entries"
        self.leader_state.send_append(self.group_id, peer, self.commit_index, output, send_if_empty=send_if_empty)

    def _send(self, output: Output, peer: NodeIndex, message: Message, after_lsn: Lsn = IMMEDIATELY) -> None:
        output.messages.append((self.group_id, peer, message, after_lsn))
