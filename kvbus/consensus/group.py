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
- A committed entry is applied only after it is durable in this replica's own log.
- A replica grants no vote within an election timeout of its last contact with a leader, except in a leader transfer.
- A replica that may have lost votes or entries is a learner (see :mod:`.quorum`). It is promoted when an entry that was
  appended after its start is committed and is in its log.

Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (2014); Ongaro's thesis for PreVote,
CheckQuorum and ReadIndex.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from random import Random

from kvbus.consensus.following import answered
from kvbus.consensus.leader import Leader, Timing
from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import (
    AT_ONCE,
    Append,
    AppendAnswer,
    Heartbeat,
    HeartbeatAnswer,
    Message,
    Outgoing,
    Output,
    TakeOver,
    Vote,
    VoteAnswer,
)
from kvbus.consensus.quorum import Ballot
from kvbus.core.types import Lsn, NodeIndex
from kvbus.errors import ReadOnly
from kvbus.ports.raft_log import RaftLog

_OF_LEADER = (Append, Heartbeat)


class Group:
    """One replica of a Raft group.

    Args:
        members: All replicas, including this one. Earlier members have shorter election timeouts.
        start: The number of this start of the node. A later start has a higher number, even after the disk was
            replaced.
        place: See :class:`.GroupLog`.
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
        # The time of the last contact with a leader, and the last time that a leader had a majority.
        self._heard_at, self._led_at = now - timing.election, now
        # The votes received so far. It is None unless a pre-vote or an election is in progress.
        self._ballot: Ballot | None = None
        self.confirmed: deque[tuple[int, list[object]]] = deque()
        self._stand_at = self._patience = 0.0
        self._wait(now)

    def renew(self, members: Sequence[NodeIndex], now: float, out: Output) -> None:
        """Change the members. A new member either has the state of the replica that it replaces or is a learner."""
        peers = tuple(member for member in members if member != self.me)
        if set(peers) != set(self._peers):
            self._peers, self._size, self._ballot = peers, len(members), None
            if self.lead is not None:
                self.lead.renew(peers, now)
                for peer in peers:
                    self._append_to(peer, out, even_empty=True)
        self._rank = list(members).index(self.me)

    def stop(self, now: float, out: Output) -> None:
        """Stop participating in the group, because another node has replaced this replica."""
        self._follow(now, None, out)

    # ── timers and persistence ──

    def tick(self, now: float, out: Output) -> float:
        """Send heartbeats, start a pre-vote or step down if that is due, and return when to call again.

        The caller must also call this method after it has submitted new reads.
        """
        self._offer(out)
        if self.log.pins:
            self._move_pins(now)
        lead = self.lead
        if lead is None:
            if now >= self._stand_at:
                self._stand(now, out)
        elif self.log.learner > lead.learner or lead.heard_at(now) < now - self._timing.election:
            self._follow(now, None, out)
        elif now >= lead.beat_at or lead.has_new_reads:
            for peer, beat in lead.beat(now, self._timing, self.commit):
                self._send(out, peer, beat)
            self._admit_others(lead, now, out)
            self._tally(out)
        return self._stand_at if self.lead is None else self.lead.beat_at

    def _move_pins(self, now: float) -> None:
        """Let the pin of a follower's snapshot advance while the follower catches up from the log."""
        followers = {} if self.lead is None else self.lead.followers
        for peer, (index, _) in list(self.log.pins.items()):
            if peer in followers and followers[peer].match > index:
                self.log.pin(peer, followers[peer].match, now)
        self.log.expire_pins(now)

    def persisted(self, lsn: Lsn, now: float, out: Output) -> None:
        """Record that the node's commit log is durable up to ``lsn``."""
        self.log.persisted(lsn)
        if self._ballot is not None and not self._ballot.is_trial and self.log.state_lsn <= lsn:
            self._voted(self.me, self.log.learner > 0, now, out)
        self._tally(out)
        self._offer(out)

    def append_failed(self, now: float, out: Output) -> None:
        """Reload the log after an append failed because the disk was full."""
        # Beyond the durable index, the log may again hold overwritten entries that were never committed.
        self.commit = min(self.commit, self.log.durable)
        self.log.reload()
        # Followers may have an entry that the leader has lost. The leader steps down so that it cannot append a
        # different entry with the same index and term.
        if self._peers or self.lead is None or self.log.last < self.lead.start:
            self._follow(now, None, out)

    def reconnected(self, peer: NodeIndex, out: Output) -> None:
        """Probe ``peer`` again after a reconnect, because messages in flight on the old link may be lost."""
        if self.lead is not None and peer in self.lead.followers:
            self.lead.begin_again(peer)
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
        """The highest index that is both committed and locally durable, and can therefore be applied."""
        return self.commit if self.commit < self.log.durable else self.log.durable

    def applied(self, out: Output) -> None:
        """Release the confirmed reads whose read index has been applied. Call this after applying entries."""
        while self.confirmed and self.confirmed[0][0] <= self.log.applied:
            out.reads += self.confirmed.popleft()[1]

    def takes_proposals(self, now: float) -> bool:
        """Return whether this replica is the leader and no leader transfer is in progress."""
        return self.lead is not None and now >= self.lead.pauses_until

    def is_rebuilding(self, peers: int) -> bool:
        """Return whether this replica is the leader and one of ``peers`` (a bit mask) needs a snapshot from it."""
        followers = {} if self.lead is None else self.lead.followers
        return any(peers >> peer & 1 and follower.next < self.log.first for peer, follower in followers.items())

    def led_at(self, now: float) -> float:
        """Return when this replica last knew of a leader with a majority, or its start time if it never has."""
        return self._led_at if self.lead is None else self.lead.heard_at(now)

    def hand_over(self, to: NodeIndex, now: float, out: Output) -> bool:
        """Start a leader transfer to ``to``, and return whether it was started.

        The target must be a voter that is nearly up to date. The leader stops accepting proposals, and sends TimeoutNow
        when the target has all entries.

        Source: Ongaro's thesis, 3.10.
        """
        lead = self.lead
        if lead is None or not self.takes_proposals(now) or not lead.is_close(to):
            return False
        lead.pauses_until, lead.successor = now + self._timing.election, to
        self._call_successor(lead, out)
        return True

    def _call_successor(self, lead: Leader, out: Output) -> None:
        if lead.successor is not None and lead.followers[lead.successor].match >= self.log.last:
            self._send(out, lead.successor, TakeOver(lead.term))
            lead.successor = None

    # ── messages ──

    def step(self, peer: NodeIndex, message: Message, now: float, out: Output) -> None:
        """Handle a message from another replica."""
        try:
            self._step(peer, message, now, out)
        except ReadOnly:
            # Treat the message as lost, with no state change and no response. It still identifies the leader.
            if isinstance(message, _OF_LEADER):
                self._hear(peer, now, out)

    def _step(self, peer: NodeIndex, message: Message, now: float, out: Output) -> None:
        if type(message) is AppendAnswer and self.lead is not None and message.term == self.log.term:
            self._take_answer(self.lead, peer, message, now, out)
            return
        if isinstance(message, Vote):
            self._asked_for_vote(peer, message, now, out)
            return
        if isinstance(message, VoteAnswer) and message.is_trial and message.is_given:
            if self._ballot is not None and self._ballot.is_trial and message.term == self.log.term + 1:
                self._voted(peer, message.learner > 0, now, out)
            return
        if message.term < self.log.term:
            if isinstance(message, _OF_LEADER):
                # The newer term in the response makes the stale leader step down.
                self._send(
                    out, peer, AppendAnswer(self.log.term, 0, False, learner=self.log.learner), self.log.state_lsn
                )
            return
        if message.term > self.log.term:
            self.log.save(message.term, 0)
            self._follow(now, None, out)
        if isinstance(message, _OF_LEADER):
            self._hear(peer, now, out)
            answer, known, after = answered(self.log, peer, message, self.commit)
            self._send(out, peer, answer, after)
            self._committed(known, out)
            if isinstance(message, Heartbeat):
                self.log.let_go(message.dispensable)
        elif isinstance(message, VoteAnswer):
            if message.is_given and self._ballot is not None and not self._ballot.is_trial:
                self._voted(peer, message.learner > 0, now, out)
        elif isinstance(message, TakeOver):
            if self.log.is_whole:
                self._campaign(now, out, is_handover=True)
        elif self.lead is not None:
            self._take_answer(self.lead, peer, message, now, out)

    def _hear(self, leader: NodeIndex, now: float, out: Output) -> None:
        if self.leader != leader:
            self._follow(now, leader, out)
            self.leader_changes += 1
        self._heard_at = self._led_at = now
        self._stand_at = now + self._patience

    def _take_answer(
        self, lead: Leader, peer: NodeIndex, message: AppendAnswer | HeartbeatAnswer, now: float, out: Output
    ) -> None:
        if not lead.hears(peer, message.learner, now):
            return
        follower = lead.followers[peer]
        if isinstance(message, AppendAnswer):
            lead.answered(peer, message)
            if follower.next <= self.log.last:
                self._append_to(peer, out)
            if now < lead.pauses_until:
                self._call_successor(lead, out)
        else:
            follower.round = max(follower.round, message.round)
            if follower.match < self.log.last:
                # The missing entries are either in flight or lost. The response to this append shows which.
                self._append_to(peer, out, even_empty=True)
            if not lead.has_reads:
                return
        self._tally(out)

    def _asked_for_vote(self, peer: NodeIndex, message: Vote, now: float, out: Output) -> None:
        log, is_newer = self.log, message.term > self.log.term
        is_led = self.lead is not None or now < self._heard_at + self._timing.election
        is_heard = message.is_handover or not is_led
        is_given = is_heard and log.votes_for(peer, message)
        if is_heard and not message.is_trial:
            if is_newer:
                self._follow(now, None, out, keeps_waiting=True)
            if is_given:
                self._wait(now)
        term = message.term if is_given else log.term
        self._send(out, peer, VoteAnswer(term, is_given, message.is_trial, log.learner), log.state_lsn)

    # ── elections ──

    def _stand(self, now: float, out: Output) -> None:
        """Start a pre-vote, which keeps a replica that rejoins the group from disrupting a working leader."""
        self._follow(now, None, out)
        if not self._peers:
            with suppress(ReadOnly):
                self.log.resume_after_applied()
        if not self.log.is_whole:
            return
        self._ballot = Ballot(self._size, is_trial=True)
        log = self.log
        question = Vote(log.term + 1, log.last, log.term_at(log.last), is_trial=True)
        for peer in self._peers:
            self._send(out, peer, question, log.state_lsn)
        self._voted(self.me, log.learner > 0, now, out)

    def _campaign(self, now: float, out: Output, *, is_handover: bool = False) -> None:
        log = self.log
        try:
            log.save(log.term + 1, self.me + 1)
        except ReadOnly:
            self._ballot = None
            return
        self._follow(now, None, out)
        self._ballot = Ballot(self._size, is_trial=False)
        question = Vote(log.term, log.last, log.term_at(log.last), is_handover=is_handover)
        for peer in self._peers:
            self._send(out, peer, question, log.state_lsn)

    def _voted(self, voter: NodeIndex, is_learner: bool, now: float, out: Output) -> None:
        """Count a vote. In an election, this replica's own vote is counted only after it is durable."""
        if self._ballot is not None and self._ballot.is_won_with(voter, is_learner):
            if self._ballot.is_trial:
                self._campaign(now, out)
            else:
                self._begin_to_lead(now, out)

    def _begin_to_lead(self, now: float, out: Output) -> None:
        self._ballot = None
        lead = Leader(self.log, self._peers, now)
        try:
            self.log.append(lead.start, [lead.term], [b""])
        except ReadOnly:
            self._wait(now)
            return
        self.lead, self.leader = lead, self.me
        self.leader_changes += 1
        for peer in self._peers:
            self._append_to(peer, out)

    def _follow(self, now: float, leader: NodeIndex | None, out: Output, *, keeps_waiting: bool = False) -> None:
        if self.lead is not None:
            self._led_at = self.lead.heard_at(now)
            out.lost_reads += self.lead.reads()
            self.lead = None
        self.leader, self._ballot = leader, None
        if not keeps_waiting:
            self._wait(now)

    def _wait(self, now: float) -> None:
        """Choose a randomized election timeout and restart the timer. The first member's timeout is the shortest."""
        self._patience = self._timing.election * (1 + (self._rank + self._random.random()) / self._size)
        self._stand_at = now + self._patience

    # ── leader ──

    def _admit_others(self, lead: Leader, now: float, out: Output) -> None:
        """Append an empty entry whose commit promotes the new learners. See :meth:`.Follower.is_promoted`."""
        if self.takes_proposals(now) and (newcomers := lead.newcomers()):
            with suppress(ReadOnly):
                index = self.propose([b""], out)
                for follower in newcomers:
                    follower.admitted_by = index

    def _tally(self, out: Output) -> None:
        """Advance the commit index and confirm reads according to the responses of a quorum."""
        lead = self.lead
        if lead is None:
            return
        if self.commit < self.log.last:
            self._committed(lead.committed(), out)
        if 0 < self.log.learner == lead.learner and self.commit >= lead.start:
            with suppress(ReadOnly):
                self.log.admit()
        if lead.has_reads and self.commit >= lead.start and (tokens := lead.confirmed_reads()):
            self.confirmed.append((self.commit, tokens))
            self.applied(out)
            self._offer(out)

    def _committed(self, index: int, out: Output) -> None:
        if index > self.commit:
            self.commit = index
            self._offer(out)

    def _offer(self, out: Output) -> None:
        """Report that entries can be applied. The report is repeated, because a full disk can fail or undo an apply."""
        if self.applicable > self.log.applied:
            out.advanced[self.number] = None

    def _append_to(self, peer: NodeIndex, out: Output, *, even_empty: bool = False) -> None:
        assert self.lead is not None, "only a leader appends elsewhere"
        self.lead.append_to(self.number, peer, self.commit, out, even_empty=even_empty)

    def _send(self, out: Output, peer: NodeIndex, message: Message, after: Lsn = AT_ONCE) -> None:
        out.messages.append(Outgoing(self.number, peer, message, after))
