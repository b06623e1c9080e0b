"""One replica of one Raft group: messages and time in, messages and committed entries out.

==============  ===========================================================================================
role            does
==============  ===========================================================================================
follower        takes the leader's entries; hears nothing of it for an election timeout: asks for trial votes
trial (PreVote) keeps its term; would a majority vote for it, it stands
candidate       has voted for itself in a new term; with a majority's votes it leads
leader          appends, counts, confirms reads; hears no majority for an election timeout: steps down
==============  ===========================================================================================

Rules: votes, vote requests and answers to appends leave when what they speak of is durable; appends leave at once.
What is committed is applied only once this replica's own log has it durably. Nobody votes within an election timeout
of a leader's last word, unless that leader has named the candidate. A replica that may have forgotten promises is a
learner (see :mod:`.quorum`) until an entry that is younger than its start is committed, and in its log.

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
    """A replica. ``members`` are all replicas, this one included; the first of them waits the shortest to stand.

    ``start`` numbers this start of the node: a later one has a greater number, also after its disk was replaced.
    ``place``: see :class:`.GroupLog`.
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
        # A leader's last word, and when there was last a leader with a majority behind it.
        self._heard_at, self._led_at = now - timing.election, now
        # In a trial or an election; None outside.
        self._ballot: Ballot | None = None
        self.confirmed: deque[tuple[int, list[object]]] = deque()
        self._stand_at = self._patience = 0.0
        self._wait(now)

    def renew(self, members: Sequence[NodeIndex], now: float, out: Output) -> None:
        """Go on with these members: one that is new has another one's place, with what that had, or is a learner."""
        peers = tuple(member for member in members if member != self.me)
        if set(peers) != set(self._peers):
            self._peers, self._size, self._ballot = peers, len(members), None
            if self.lead is not None:
                self.lead.renew(peers, now)
                for peer in peers:
                    self._append_to(peer, out, even_empty=True)
        self._rank = list(members).index(self.me)

    def stop(self, now: float, out: Output) -> None:
        """Take no part any more: another node has this replica's place."""
        self._follow(now, None, out)

    # ── time and the disk ──

    def tick(self, now: float, out: Output) -> float:
        """Do what is due, as at times and after new reads: beat, stand, step down; return when the next thing is."""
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
        """Take note that the node's log is durable up to ``lsn``."""
        self.log.persisted(lsn)
        if self._ballot is not None and not self._ballot.is_trial and self.log.state_lsn <= lsn:
            self._voted(self.me, self.log.learner > 0, now, out)
        self._tally(out)
        self._offer(out)

    def append_failed(self, now: float, out: Output) -> None:
        """Take up what is left after an append that the disk had no room for."""
        # Behind what was durable and not replaced, older entries stand again, which were never committed.
        self.commit = min(self.commit, self.log.durable)
        self.log.reload()
        # Others may have the entry that a leader took back: no other one must get its place in this term.
        if self._peers or self.lead is None or self.log.last < self.lead.start:
            self._follow(now, None, out)

    def reconnected(self, peer: NodeIndex, out: Output) -> None:
        """Take note that the link to ``peer`` is new: what was under way on the old one may be lost."""
        if self.lead is not None and peer in self.lead.followers:
            self.lead.begin_again(peer)
            self._append_to(peer, out, even_empty=True)

    # ── what the node wants ──

    def propose(self, entries: Sequence[bytes], out: Output) -> int:
        """Append ``entries`` and send them; return the first one's index. Only a leader may.

        Raises:
            ReadOnly: the disk is full; nothing was appended.
        """
        lead = self.lead
        assert lead is not None, "only a leader proposes"
        first = self.log.last + 1
        self.log.append(first, [lead.term] * len(entries), entries)
        lead.replicate(self.number, first, entries[0], self.commit, out)
        return first

    def read(self, token: object) -> None:
        """Have ``token`` returned as soon as a read here sees all that was committed until now. Only a leader may."""
        assert self.lead is not None, "only a leader confirms reads"
        self.lead.read(token)

    @property
    def applicable(self) -> int:
        """The index up to which entries may be applied: committed, and durable here."""
        return self.commit if self.commit < self.log.durable else self.log.durable

    def applied(self, out: Output) -> None:
        """Take note that all that is applicable was applied: reads that waited for it may be answered."""
        while self.confirmed and self.confirmed[0][0] <= self.log.applied:
            out.reads += self.confirmed.popleft()[1]

    def takes_proposals(self, now: float) -> bool:
        """Say whether this replica leads, and is not handing that over."""
        return self.lead is not None and now >= self.lead.pauses_until

    def is_rebuilding(self, peers: int) -> bool:
        """Return whether this replica leads, and one of ``peers`` (bits) needs a snapshot from it."""
        followers = {} if self.lead is None else self.lead.followers
        return any(peers >> peer & 1 and follower.next < self.log.first for peer, follower in followers.items())

    def led_at(self, now: float) -> float:
        """Return when this replica last knew of a leader that had a majority; it counts from the start."""
        return self._led_at if self.lead is None else self.lead.heard_at(now)

    def hand_over(self, to: NodeIndex, now: float, out: Output) -> bool:
        """Take no new entries, and have ``to`` stand for election once it has all there are; say whether it soon has.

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
        """Take a message of another replica."""
        try:
            self._step(peer, message, now, out)
        except ReadOnly:
            # Nothing changed and nothing is answered, as if the message had been lost; but it tells who leads.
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
                # A leader of an earlier term learns that it is none any more.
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
                # Either it is under way, or it was lost and the answer tells.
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
        """Ask whether others would vote: an outsider that comes back must not end a term that works."""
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
        """Count a vote; this replica's own counts in an election once it is durable."""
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
        """End whatever role this is but a follower's."""
        if self.lead is not None:
            self._led_at = self.lead.heard_at(now)
            out.lost_reads += self.lead.reads()
            self.lead = None
        self.leader, self._ballot = leader, None
        if not keeps_waiting:
            self._wait(now)

    def _wait(self, now: float) -> None:
        """Give the others' leader, or the next candidate, its time; the first member's is the shortest."""
        self._patience = self._timing.election * (1 + (self._rank + self._random.random()) / self._size)
        self._stand_at = now + self._patience

    # ── what the leader has ──

    def _admit_others(self, lead: Leader, now: float, out: Output) -> None:
        """Append an entry that is younger than the learners' starts: see :meth:`.Follower.is_in`."""
        if self.takes_proposals(now) and (newcomers := lead.newcomers()):
            with suppress(ReadOnly):
                index = self.propose([b""], out)
                for follower in newcomers:
                    follower.admitted_by = index

    def _tally(self, out: Output) -> None:
        """See what a majority has: entries that are committed, reads that are confirmed."""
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
        """Tell of entries to be applied, again and again: a full disk may refuse them, or take them back later."""
        if self.applicable > self.log.applied:
            out.advanced[self.number] = None

    def _append_to(self, peer: NodeIndex, out: Output, *, even_empty: bool = False) -> None:
        assert self.lead is not None, "only a leader appends elsewhere"
        self.lead.append_to(self.number, peer, self.commit, out, even_empty=even_empty)

    def _send(self, out: Output, peer: NodeIndex, message: Message, after: Lsn = AT_ONCE) -> None:
        out.messages.append(Outgoing(self.number, peer, message, after))
