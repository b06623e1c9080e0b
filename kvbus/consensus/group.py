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
  AppendEntries requests are sent immediately.
- A committed entry is applied even if this replica's own copy is not durable yet. This is safe because a majority
  has the entry. Also, the commit log stores the entry before the record that marks the entry as applied.
- A replica grants no vote within an election timeout of its last contact with a leader, except in a leader transfer.
- A replica that may have lost votes or entries is a learner (see :mod:`.quorum`). After the learner has started, the
  leader appends an entry. The learner becomes a voter when it has that entry and the entry is committed.

An LSN (log sequence number) is a position in the node's commit log, which all groups share.

Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (2014); Ongaro's thesis for PreVote,
CheckQuorum and ReadIndex.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from random import Random

from kvbus.consensus.catch_up import CatchUp
from kvbus.consensus.leader import Leader, Timing
from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import (
    AT_ONCE,
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    Message,
    Outgoing,
    Output,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from kvbus.consensus.quorum import VoteTally
from kvbus.core.types import Lsn, NodeIndex
from kvbus.errors import ReadOnly
from kvbus.ports.raft_log import RaftLog

_LEADER_MESSAGES = (AppendEntries, Heartbeat)


class Group:
    """One replica of a Raft group.

    Args:
        members: All replicas, including this one. Members that come earlier in the list have shorter election timeouts.
        start: A number that increases with each restart of the node, even if the disk was replaced.
        place: Identifies the rebalancing move that brought the replica to this node, or is 0 if there was no move. See
            :class:`.GroupLog`.
    """

    def __init__(
        self,
        number: int,
        me: NodeIndex,
        members: Sequence[NodeIndex],
        log: RaftLog,
        now: float,
        *,
        random: Random,
        timing: Timing,
        start: int = 1,
        place: int = 0,
    ) -> None:
        self.number = number
        self.log = GroupLog(log, number, start, place)
        self.leader: NodeIndex | None = None
        self.leader_changes = 0
        self.commit = self.log.applied
        self.lead: Leader | None = None
        self.me, self._peers = me, tuple(member for member in members if member != me)
        self._rank, self._size = list(members).index(me), len(members)
        self._random, self._timing = random, timing
        # The time of the last contact with a leader, and the last time at which a leader was known to have a majority.
        self._heard_at, self._led_at = now - timing.election, now
        # The votes received so far. It is None unless a pre-vote or an election is in progress.
        self._ballot: VoteTally | None = None
        self.confirmed: deque[tuple[int, list[object]]] = deque()
        # None once this replica has had every committed entry. The only replica of a group always has them.
        self._catch_up = CatchUp(self.log, timing.election) if self._peers else None
        self._election_at = self._election_timeout = 0.0
        self._reset_election_timer(now)

    def set_members(self, members: Sequence[NodeIndex], now: float, out: Output) -> None:
        """Change the group's members.

        A new member must either have the state of the replica that it replaces, or be a learner.
        """
        peers = tuple(member for member in members if member != self.me)
        if set(peers) != set(self._peers):
            self._peers, self._size, self._ballot = peers, len(members), None
            if self.lead is not None:
                self.lead.set_followers(peers, now)
                for peer in peers:
                    self._append_to(peer, out, even_empty=True)
        self._rank = list(members).index(self.me)

    def stop(self, now: float, out: Output) -> None:
        """Stop participating in the group, because another node has replaced this replica."""
        self._become_follower(now, None, out)

    # ── timers and persistence ──

    def tick(self, now: float, out: Output) -> float:
        """Send heartbeats, start a pre-vote or step down if that is due, and return when to call again.

        The caller must also call this method after it has submitted new reads.
        """
        self._report_applicable(out)
        if self.log.pins:
            self._advance_pins(now)
        lead = self.lead
        if lead is None:
            if now >= self._election_at:
                self._start_pre_vote(now, out)
        elif self.log.learner > lead.learner or lead.heard_at(now) < now - self._timing.election:
            self._become_follower(now, None, out)
        elif now >= lead.beat_at or lead.has_new_reads:
            for peer, beat in lead.start_heartbeat_round(now, self._timing, self.commit):
                self._send(out, peer, beat)
            self._promote_learners(lead, now, out)
            self._advance_commit_and_reads(out)
        return self._election_at if self.lead is None else self.lead.beat_at

    def _advance_pins(self, now: float) -> None:
        """Advance each follower's pin as the follower catches up from the log, and release stalled pins.

        A pin prevents trimming of the log entries that a follower will need after it has installed a snapshot.
        """
        followers = {} if self.lead is None else self.lead.followers
        for peer, (index, _) in list(self.log.pins.items()):
            if peer in followers and followers[peer].match > index:
                self.log.pin(peer, followers[peer].match, now)
        self.log.expire_pins(now)

    def persisted(self, lsn: Lsn, now: float, out: Output) -> None:
        """Record that the node's commit log is durable up to ``lsn``."""
        self.log.persisted(lsn)
        if self._ballot is not None and not self._ballot.is_trial and self.log.state_lsn <= lsn:
            self._count_vote(self.me, self.log.learner > 0, now, out)
        self._advance_commit_and_reads(out)
        self._report_applicable(out)

    def append_failed(self, now: float, out: Output) -> None:
        """Reload the log after an append failed because the disk was full."""
        # The reload restores entries that the failed append had overwritten. Those entries were never committed, so the
        # commit index must not stay above the durable index.
        self.commit = min(self.commit, self.log.durable)
        self.log.reload()
        self.commit = max(self.commit, self.log.applied)
        # Followers may have an entry that the leader has lost. The leader steps down, because it could otherwise append
        # a different entry with the same index and term.
        if self._peers or self.lead is None or self.log.last < self.lead.start:
            self._become_follower(now, None, out)

    def reconnected(self, peer: NodeIndex, out: Output) -> None:
        """Probe ``peer`` again after a reconnect, because messages in flight on the old link may be lost."""
        if self.lead is not None and peer in self.lead.followers:
            self.lead.restart_probing(peer)
            self._append_to(peer, out, even_empty=True)

    # ── requests from the node ──

    def propose(self, entries: Sequence[bytes], out: Output) -> int:
        """Append and replicate ``entries``, and return the index of the first one. The replica must be the leader.

        Raises:
            ReadOnly: The disk is full. Nothing was appended.
        """
        lead = self.lead
        assert lead is not None, "only a leader proposes"
        first = self.log.last + 1
        self.log.append(first, [lead.term] * len(entries), entries)
        lead.replicate(self.number, first, entries[0], self.commit, out)
        return first

    def read(self, token: object) -> None:
        """Start a linearizable read (ReadIndex). The replica must be the leader.

        ``token`` appears in ``Output.reads`` as soon as a local read sees every entry that was committed before this
        call.
        """
        assert self.lead is not None, "only a leader confirms reads"
        self.lead.read(token)

    @property
    def applicable(self) -> int:
        """The highest index that is committed and is in this replica's log, and can therefore be applied."""
        log = self.log
        return min(self.commit, log.last) if log.is_whole else 0

    @property
    def has_caught_up(self) -> bool:
        """Whether this replica has had every committed entry at some time since it started."""
        return self._catch_up is None

    def applied(self, out: Output) -> None:
        """Release the confirmed reads whose read index has been applied. Call this after applying entries."""
        while self.confirmed and self.confirmed[0][0] <= self.log.applied:
            out.reads += self.confirmed.popleft()[1]

    def accepts_proposals(self, now: float) -> bool:
        """Return whether this replica is the leader and no leader transfer is in progress."""
        return self.lead is not None and now >= self.lead.transfer_deadline

    def is_rebuilding(self, peers: int) -> bool:
        """Return whether this replica is the leader and a follower in the bit mask ``peers`` needs a snapshot."""
        followers = {} if self.lead is None else self.lead.followers
        return any(peers >> peer & 1 and follower.next < self.log.first for peer, follower in followers.items())

    def led_at(self, now: float) -> float:
        """Return the last time at which this replica knew of a leader that was in contact with a majority.

        If the replica has never known such a leader, return the time at which the replica started.
        """
        return self._led_at if self.lead is None else self.lead.heard_at(now)

    def transfer_leadership(self, target: NodeIndex, now: float, out: Output) -> bool:
        """Start a leader transfer to ``target``, and return whether it was started.

        The target must be a voter that is nearly up to date. The leader stops accepting proposals, and sends TimeoutNow
        when the target has all entries.

        Source: Ongaro's thesis, 3.10.
        """
        lead = self.lead
        if lead is None or not self.accepts_proposals(now) or not lead.is_nearly_caught_up(target):
            return False
        lead.transfer_deadline, lead.transfer_target = now + self._timing.election, target
        self._send_timeout_now_message(lead, out)
        return True

    def _send_timeout_now_message(self, lead: Leader, out: Output) -> None:
        if lead.transfer_target is not None and lead.followers[lead.transfer_target].match >= self.log.last:
            self._send(out, lead.transfer_target, TimeoutNow(lead.term))
            lead.transfer_target = None

    # ── messages ──

    def step(self, peer: NodeIndex, message: Message, now: float, out: Output) -> None:
        """Handle a message from another replica."""
        try:
            self._step(peer, message, now, out)
        except ReadOnly:
            # The disk is full. Treat the message as lost, with no state change and no response. A message from the
            # leader still counts as contact with the leader.
            if isinstance(message, _LEADER_MESSAGES):
                self._record_leader_contact(peer, now, out)

    def _step(self, peer: NodeIndex, message: Message, now: float, out: Output) -> None:
        if type(message) is AppendResponse and self.lead is not None and message.term == self.log.term:
            self._handle_response(self.lead, peer, message, now, out)
            return
        if isinstance(message, RequestVote):
            self._handle_vote_request(peer, message, now, out)
            return
        if isinstance(message, VoteResponse) and message.is_trial and message.is_given:
            if self._ballot is not None and self._ballot.is_trial and message.term == self.log.term + 1:
                self._count_vote(peer, message.learner > 0, now, out)
            return
        if message.term < self.log.term:
            if isinstance(message, _LEADER_MESSAGES):
                # The newer term in the response makes the stale leader step down.
                self._send(
                    out, peer, AppendResponse(self.log.term, 0, False, learner=self.log.learner), self.log.state_lsn
                )
            return
        if message.term > self.log.term:
            self.log.save(message.term, 0)
            self._become_follower(now, None, out)
        if isinstance(message, _LEADER_MESSAGES):
            self._follow(peer, message, now, out)
        elif isinstance(message, VoteResponse):
            if message.is_given and self._ballot is not None and not self._ballot.is_trial:
                self._count_vote(peer, message.learner > 0, now, out)
        elif isinstance(message, TimeoutNow):
            if self.log.is_whole:
                self._campaign(now, out, is_handover=True)
        elif self.lead is not None:
            self._handle_response(self.lead, peer, message, now, out)

    def _follow(self, leader: NodeIndex, message: AppendEntries | Heartbeat, now: float, out: Output) -> None:
        self._record_leader_contact(leader, now, out)
        if self._catch_up is not None:
            self._catch_up.expect(message)
        answer, known, after = _handle_leader_message(self.log, leader, message, self.commit)
        self._send(out, leader, answer, after)
        self._commit_to(known, out)
        if isinstance(message, Heartbeat):
            self.log.trim_if_worthwhile(message.dispensable)
        if self._catch_up is not None and self._catch_up.is_complete(message, now):
            self._catch_up = None

    def _record_leader_contact(self, leader: NodeIndex, now: float, out: Output) -> None:
        if self.leader != leader:
            self._become_follower(now, leader, out)
            self.leader_changes += 1
        self._heard_at = self._led_at = now
        self._election_at = now + self._election_timeout

    def _handle_response(
        self, lead: Leader, peer: NodeIndex, message: AppendResponse | HeartbeatResponse, now: float, out: Output
    ) -> None:
        if not lead.record_response(peer, message.learner, now):
            return
        follower = lead.followers[peer]
        if isinstance(message, AppendResponse):
            lead.handle_append_response(peer, message)
            if follower.next <= self.log.last:
                self._append_to(peer, out)
            if now < lead.transfer_deadline:
                self._send_timeout_now_message(lead, out)
        else:
            follower.round = max(follower.round, message.round)
            if follower.match < self.log.last:
                # The entries that the follower lacks are either in flight or lost. Send an append to find out which,
                # even if the append is empty. The follower rejects the append if the entries were lost.
                self._append_to(peer, out, even_empty=True)
            if not lead.has_reads:
                return
        self._advance_commit_and_reads(out)

    def _handle_vote_request(self, peer: NodeIndex, message: RequestVote, now: float, out: Output) -> None:
        log, is_newer = self.log, message.term > self.log.term
        is_led = self.lead is not None or now < self._heard_at + self._timing.election
        is_heard = message.is_handover or not is_led
        is_granted = is_heard and log.grant_vote(peer, message)
        if is_heard and not message.is_trial:
            if is_newer:
                self._become_follower(now, None, out, keeps_waiting=True)
            if is_granted:
                self._reset_election_timer(now)
        term = message.term if is_granted else log.term
        self._send(out, peer, VoteResponse(term, is_granted, message.is_trial, log.learner), log.state_lsn)

    # ── elections ──

    def _start_pre_vote(self, now: float, out: Output) -> None:
        """Start a pre-vote, which keeps a replica that rejoins the group from disrupting a working leader."""
        self._become_follower(now, None, out)
        if not self._peers:
            with suppress(ReadOnly):
                self.log.resume_after_applied()
        if not self.log.is_whole:
            return
        self._ballot = VoteTally(self._size, is_trial=True)
        log = self.log
        request = RequestVote(log.term + 1, log.last, log.term_at(log.last), is_trial=True)
        for peer in self._peers:
            self._send(out, peer, request, log.state_lsn)
        self._count_vote(self.me, log.learner > 0, now, out)

    def _campaign(self, now: float, out: Output, *, is_handover: bool = False) -> None:
        log = self.log
        try:
            log.save(log.term + 1, self.me + 1)
        except ReadOnly:
            self._ballot = None
            return
        self._become_follower(now, None, out)
        self._ballot = VoteTally(self._size, is_trial=False)
        request = RequestVote(log.term, log.last, log.term_at(log.last), is_handover=is_handover)
        for peer in self._peers:
            self._send(out, peer, request, log.state_lsn)

    def _count_vote(self, voter: NodeIndex, is_learner: bool, now: float, out: Output) -> None:
        """Count a vote. In an election, this replica's own vote is counted only after it is durable."""
        if not self.log.is_whole:
            # The replica has discarded its data since it requested the votes, so it cannot serve as the leader.
            self._ballot = None
        if self._ballot is not None and self._ballot.add_vote(voter, is_learner):
            if self._ballot.is_trial:
                self._campaign(now, out)
            else:
                self._become_leader(now, out)

    def _become_leader(self, now: float, out: Output) -> None:
        assert self.log.is_whole, "a leader has all its data"
        self._ballot = None
        lead = Leader(self.log, self._peers, now)
        try:
            self.log.append(lead.start, [lead.term], [b""])
        except ReadOnly:
            self._reset_election_timer(now)
            return
        self.lead, self.leader = lead, self.me
        self.leader_changes += 1
        for peer in self._peers:
            self._append_to(peer, out)

    def _become_follower(
        self, now: float, leader: NodeIndex | None, out: Output, *, keeps_waiting: bool = False
    ) -> None:
        if self.lead is not None:
            self._led_at = self.lead.heard_at(now)
            out.lost_reads += self.lead.drain_reads()
            self.lead = None
        self.leader, self._ballot = leader, None
        if not keeps_waiting:
            self._reset_election_timer(now)

    def _reset_election_timer(self, now: float) -> None:
        """Choose a randomized election timeout and restart the timer. The first member's timeout is the shortest."""
        self._election_timeout = self._timing.election * (1 + (self._rank + self._random.random()) / self._size)
        self._election_at = now + self._election_timeout

    # ── leader ──

    def _promote_learners(self, lead: Leader, now: float, out: Output) -> None:
        """If there are new learners, append an empty entry. The learners become voters when that entry is committed.

        See :meth:`.Follower.is_promoted`.
        """
        if self.accepts_proposals(now) and (newcomers := lead.new_learners()):
            with suppress(ReadOnly):
                index = self.propose([b""], out)
                for follower in newcomers:
                    follower.admitted_by = index

    def _advance_commit_and_reads(self, out: Output) -> None:
        """Advance the commit index and confirm reads according to the responses of a quorum."""
        lead = self.lead
        if lead is None:
            return
        if self.commit < self.log.last:
            self._commit_to(lead.quorum_commit_index(), out)
        if self._catch_up is not None and self.commit >= lead.start:
            self._catch_up = None
        if 0 < self.log.learner == lead.learner and self.commit >= lead.start:
            with suppress(ReadOnly):
                self.log.promote()
        if lead.has_reads and self.commit >= lead.start and (tokens := lead.confirmed_reads()):
            self.confirmed.append((self.commit, tokens))
            self.applied(out)
            self._report_applicable(out)

    def _commit_to(self, index: int, out: Output) -> None:
        if index > self.commit:
            self.commit = index
            self._report_applicable(out)

    def _report_applicable(self, out: Output) -> None:
        """Report in ``out`` that this group has entries to apply.

        The report is repeated until the entries are applied. On a full disk, an attempt to apply them can fail or be
        rolled back.
        """
        if self.applicable > self.log.applied:
            out.advanced[self.number] = None

    def _append_to(self, peer: NodeIndex, out: Output, *, even_empty: bool = False) -> None:
        assert self.lead is not None, "only a leader appends elsewhere"
        self.lead.append_to(self.number, peer, self.commit, out, even_empty=even_empty)

    def _send(self, out: Output, peer: NodeIndex, message: Message, after: Lsn = AT_ONCE) -> None:
        out.messages.append(Outgoing(self.number, peer, message, after))


def _handle_leader_message(
    log: GroupLog, leader: NodeIndex, message: AppendEntries | Heartbeat, commit: int
) -> tuple[AppendResponse | HeartbeatResponse, int, Lsn]:
    """Handle a message from the leader, given this replica's commit index ``commit``.

    Returns:
        The response, the commit index that the message establishes for this replica, and the LSN that must be durable
            before the response is sent.

    Raises:
        ReadOnly: The disk is full. Nothing was changed.
    """
    if isinstance(message, AppendEntries):
        return _handle_append(log, message, commit)
    if message.admitted and message.admitted == log.learner:
        if not log.vote:
            # This replica may have voted for another candidate in this term and lost the record of that vote.
            log.save(message.term, leader + 1)
        log.promote()
    # A learner ignores the heartbeat's commit index. The leader derives that index from what the replica once
    # acknowledged, but the learner may have lost those entries or been restored with different ones.
    confirmed = 0 if log.learner else message.commit
    return HeartbeatResponse(message.term, message.round, log.learner), confirmed, log.state_lsn


def _handle_append(log: GroupLog, message: AppendEntries, commit: int) -> tuple[AppendResponse, int, Lsn]:
    """Append the leader's entries if the log matches at ``previous_index``, and reject them otherwise."""
    previous, terms = message.previous_index, message.terms
    if not log.has(previous, message.previous_term):
        hint = log.hint(previous, message.previous_term, commit)
        return AppendResponse(log.term, previous, False, hint, log.term_at(hint), log.learner), commit, log.state_lsn
    log.append_from_leader(previous, terms, message.entries, commit)
    last = previous + len(terms)
    after = max(log.state_lsn, log.append_lsn)
    return AppendResponse(log.term, last, True, 0, 0, log.learner), min(message.commit, last), after
