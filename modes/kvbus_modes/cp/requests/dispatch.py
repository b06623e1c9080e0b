"""Routes operations to the leader of their Raft group, which may be this node, and returns the results.

A request is in one of four phases:

- Waiting, until a leader is known. After three election timeouts without a leader, the request fails and is known to
  have had no effect.
- Proposed, until its entry is committed. If the outcome depends on the data, the entry must also be applied on this
  node. If the outcome is unknown, the request fails with ``timeout``.
- Reading, until a majority has confirmed that this node is still the leader. Only confirmations that were requested
  after the read arrived count.
- Forwarded, until the leader responds. If the receiver is no longer the leader, the request goes back to waiting. If
  this node cannot reach the leader, another member relays the request.

A write whose outcome is unknown is never retried.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from typing import cast

from kvbus.consensus.group import Group
from kvbus.consensus.messages import Output
from kvbus.core.links import Links
from kvbus.core.tick import Effects
from kvbus.core.topology import Topology
from kvbus.core.types import BatchId, NodeIndex
from kvbus.errors import ClientError, Corrupt, CorruptionError, NoQuorum, ReadOnly, RequestTimeout
from kvbus.wire.peer_frames import Head, pack_head
from kvbus_modes.cp import frames
from kvbus_modes.cp.frames import Answer, GroupRequest, NotLeader
from kvbus_modes.cp.raft.entries import Outcome, is_removed, removal
from kvbus_modes.cp.raft.replicas import TIMING, Replicas
from kvbus_modes.cp.requests.counters import Find, PendingRecords
from kvbus_modes.cp.requests.leader_reads import read_local
from kvbus_modes.cp.requests.pending import Phase, Reply, Request
from kvbus_modes.cp.requests.proposals import Proposal, build_proposals
from kvbus_modes.cp.requests.unconfirmed_expiry import has_unconfirmed_expiry, reads_records, unconfirmed_expiry

LEADERLESS_SECONDS = 3 * TIMING.election
_RETRY_SECONDS = 0.02


class Requests:
    """All in-flight requests on this node."""

    def __init__(self, links: Links, topology: Topology, replicas: Replicas, new_batch: Callable[[], BatchId]) -> None:
        self._links = links
        self._me = links.me
        self._topology = topology
        self._replicas = replicas
        self._new_batch = new_batch
        self._numbers = count(1)
        self.in_flight: dict[int, Request] = {}
        # Proposals by group and log index.
        self._proposed: defaultdict[int, dict[int, Proposal]] = defaultdict(dict)
        self._forwarded: dict[int, Request] = {}
        # Maps each group to this step's writes. Appending and replicating them together costs about as much as one.
        self._writes: dict[int, list[Request]] = {}
        # The time until which writes are held for a backup, or 0. See :mod:`kvbus_modes.cp.export`.
        self.paused_until = 0.0
        # The groups with reads for which the leader has not requested confirmation yet.
        self.unconfirmed: dict[int, None] = {}
        # The last known leader of each group to which this node has forwarded requests.
        self._leader_hints: dict[int, int] = {}

    def begin(
        self,
        group_request: GroupRequest,
        reply: Reply,
        now: float,
        output: Output,
        out: Effects,
        *,
        from_peer: bool,
        waited: float = 0.0,
    ) -> None:
        """Start operations that have used ``waited`` seconds of their deadline. ``reply`` is called exactly once."""
        number = next(self._numbers)
        request = Request(number, group_request, now - waited + group_request.deadline_ms / 1000, reply, from_peer)
        self.in_flight[number] = request
        self._dispatch(request, now, output, out)

    def committed(self, group: Group, now: float, out: Effects) -> bool:
        """Complete the unconditional writes that are committed.

        Return True if other writes are committed too, but cannot complete until their entries are applied.
        """
        proposals, applicable = self._proposed[group.number], group.applicable
        for index in sorted(proposals):
            if index > applicable:
                break
            proposal = proposals[index]
            if proposal.is_unconditional and group.lead is not None and proposal.term == group.lead.term:
                one: list[Answer] = [(index, [])]
                for request in proposal.requests:
                    if request.number in self.in_flight:
                        self._complete(request, one * len(request.asked.keys), proposal.term, now, out)
            elif index > group.log.applied:
                return True
            del proposals[index]
        return False

    def applied(self, group: Group, first: int, outcomes: Sequence[list[Outcome]], now: float, out: Effects) -> None:
        """Complete the requests whose entries were applied, starting at index ``first``."""
        if proposals := self._proposed[group.number]:
            for index, found in enumerate(outcomes, first):
                if (proposal := proposals.pop(index, None)) is not None:
                    self._complete_proposal(proposal, group.log.term_at(index), found, now, out)

    def _complete_proposal(
        self, proposal: Proposal, term: int, outcomes: list[Outcome], now: float, out: Effects
    ) -> None:
        """Complete a proposal whose log index has been applied.

        ``term`` is the term of the applied entry. If the proposal has a different term, another leader has overwritten
        the proposed entry.
        """
        end = 0
        for request in proposal.requests:
            begin, end = end, end + len(request.asked.keys)
            if request.number not in self.in_flight:
                continue
            # A read that found expired records has proposed their removal. An earlier write in the log may have renewed
            # one of those records. The read's result is then out of date, and the read is retried.
            if proposal.term == term and (request.is_write or all(map(is_removed, outcomes))):
                own: list[Answer] = [
                    each if isinstance(each, ClientError) else (each, []) for each in outcomes[begin:end]
                ]
                self._complete(request, request.answers or own, term, now, out)
            elif request.answers is not None:
                request.phase, request.retry_at, request.answers = Phase.WAITING, now, None
            else:
                message = "the leader changed before the write was committed, and nothing was written; try again"
                self._fail(request, NoQuorum(message), now, out)

    def read(self, request: Request, now: float, output: Output, out: Effects) -> None:
        """Serve a read from the applied state. Expired records are removed before the response is sent."""
        if request.number not in self.in_flight:
            return
        number, group = request.asked.group, self._replicas.groups[request.asked.group]
        answers, expired = read_local(self._replicas.engine, request.asked, self._replicas.wall_ms)
        if isinstance(answers[0], Corrupt) and self._yields_to_intact_replica(group, now, output):
            request.phase, request.retry_at = Phase.WAITING, now + _RETRY_SECONDS
            return
        if expired and self._is_expiry_unconfirmed(self._replicas.engine.multi_get, expired):
            self._fail(request, unconfirmed_expiry(), now, out)
            return
        if expired and group.accepts_proposals(now):
            with suppress(ReadOnly):
                index = group.propose([removal(expired, self._replicas.wall_ms)], output)
                self._replicas.mark_unsynced(number)
                request.phase, request.answers = Phase.PROPOSED, answers
                self._proposed[number][index] = Proposal(group.log.term, [request])
                return
        self._complete(request, answers, group.log.term, now, out)

    def _is_expiry_unconfirmed(self, find: Find, keys: Sequence[bytes]) -> bool:
        confirmed_ms, wall_ms = self._replicas.confirmed_ms, self._replicas.wall_ms
        return confirmed_ms < wall_ms and has_unconfirmed_expiry(find(keys), confirmed_ms, wall_ms)

    def _yields_to_intact_replica(self, group: Group, now: float, output: Output) -> bool:
        """Report that a read encountered corruption, and return whether another replica is about to lead the group."""
        self._replicas.corrupt.suspect(group.number)
        return self._replicas.leader_transfer.transfer_away(group.number, now, output) or not group.accepts_proposals(
            now
        )

    def retry_reads(self, requests: Sequence[Request], now: float, output: Output, out: Effects) -> None:
        """Route reads again, because this node lost the leadership before it could serve them."""
        for request in requests:
            if request.number in self.in_flight:
                self._dispatch(request, now, output, out)

    def handle_response(
        self, peer: NodeIndex, head: Head, payload: bytes, now: float, output: Output, out: Effects
    ) -> None:
        """Handle the response to a forwarded request, which holds either the results or a redirect.

        Raises:
            PeerProtocolError: The response does not match the request.
        """
        request = self._forwarded.get(head.batch)
        if request is None or request.peer != peer:
            return
        found = frames.read_answer(payload, len(request.asked.keys), head.flags)
        del self._forwarded[head.batch]
        self._links.settled(peer)
        if request.number not in self.in_flight:
            return
        number = request.asked.group
        if not isinstance(found, NotLeader):
            self._leader_hints[number] = peer
            self._complete(request, *found, now, out)
            return
        self._leader_hints.pop(number, None)
        if found.leader is not None and 0 <= found.leader < len(self._topology.members):
            self._leader_hints[number] = found.leader
        if found.is_leaderless:
            request.refused |= 1 << peer
        request.phase, request.retry_at = Phase.WAITING, now + _RETRY_SECONDS

    def replica_moved(self, number: int, now: float, output: Output, out: Effects) -> None:
        """Fail or redispatch the requests for a group whose replica has left this node."""
        self._writes.pop(number, None)
        for request in [each for each in self.in_flight.values() if each.asked.group == number]:
            if request.phase is Phase.PROPOSED and request.is_write:
                self._fail(request, _unknown_outcome("the replica has moved to another node"), now, out)
            elif request.phase is not Phase.FORWARDED:
                request.answers = None
                self._dispatch(request, now, output, out)

    def links_lost(self, peers: Sequence[NodeIndex], now: float, output: Output, out: Effects) -> None:
        """Retry the reads that were forwarded to ``peers``. Forwarded writes fail, because their outcome is unknown."""
        for batch, request in list(self._forwarded.items()):
            if request.peer in peers:
                del self._forwarded[batch]
                if request.number not in self.in_flight:
                    continue
                if request.is_write:
                    self._fail(request, _unknown_outcome("the leader's link was lost"), now, out)
                else:
                    self._dispatch(request, now, output, out)

    def sweep(self, now: float, output: Output, out: Effects) -> None:
        """Retry the waiting requests.

        Fail a request if it has timed out, or its group has been leaderless for too long.
        """
        queued = {request.number for requests in self._writes.values() for request in requests}
        for request in list(self.in_flight.values()):
            if now >= request.deadline:
                self._abort(request, "the deadline passed", now, out)
            elif request.phase is Phase.WAITING:
                # A write that is held back by a backup's pause is already queued, and must not be queued a second time.
                if now >= request.retry_at and request.number not in queued:
                    self._dispatch(request, now, output, out)
            elif request.phase is not Phase.FORWARDED and self._is_leaderless(request.asked.group, now):
                self._abort(request, "too few members of the partition can be reached", now, out)

    def proposed(self) -> int:
        """Return the number of requests whose entries are waiting for a majority."""
        return sum(request.phase is Phase.PROPOSED for request in self.in_flight.values())

    def _dispatch(self, request: Request, now: float, output: Output, out: Effects) -> None:
        request.phase, request.retry_at = Phase.WAITING, now + _RETRY_SECONDS
        number = request.asked.group
        group = self._replicas.serving(number)
        if group is None and request.is_from_peer:
            self._finish(request)
            request.reply(NotLeader(None, False), 0, now, out)
        elif group is None:
            self._forward_to_member(request, now, out)
        elif group.accepts_proposals(now) or (group.lead is not None and not request.is_write):
            self._serve(request, group, now, output, out)
        elif self._can_forward(request, group.leader):
            self._forward(request, cast("NodeIndex", group.leader), now, out)
        elif request.is_from_peer:
            self._redirect(request, group.leader if group.leader != self._me else None, now, out)
        elif self._is_leaderless(number, now):
            # A network partition may affect only this node's link to the leader, so try another member.
            self._forward_to_member(request, now, out)

    def _can_forward(self, request: Request, leader: NodeIndex | None) -> bool:
        is_reachable = leader is not None and leader != self._me and self._links.reachable() >> leader & 1
        return bool(is_reachable) and (request.asked.relays or not request.is_from_peer)

    def _serve(self, request: Request, group: Group, now: float, output: Output, out: Effects) -> None:
        group_request = request.asked
        if not request.is_write:
            request.phase = Phase.READING
            group.read(request)
            self.unconfirmed[group_request.group] = None
        else:
            self._writes.setdefault(group_request.group, []).append(request)

    def propose(self, now: float, output: Output, out: Effects) -> None:
        """Append this step's writes to their groups' logs, in order of arrival, unless a backup has paused writes."""
        if self.paused_until:
            if now < self.paused_until:
                out.wake(self.paused_until)
                return
            self.paused_until = 0.0
        writes, self._writes = self._writes, {}
        for number, found in writes.items():
            group = self._replicas.groups[number]
            requests = [request for request in found if request.number in self.in_flight]
            if not group.accepts_proposals(now):
                # This node has stopped accepting proposals since the writes arrived.
                for request in requests:
                    self._dispatch(request, now, output, out)
            elif requests:
                self._append(group, requests, now, output, out)

    def _append(self, group: Group, requests: Sequence[Request], now: float, output: Output, out: Effects) -> None:
        try:
            if self._replicas.confirmed_ms < self._replicas.wall_ms:
                requests = self._refuse_unconfirmed_expiries(group, requests, now, out)
                if not requests:
                    return
            entries, proposals = build_proposals(
                requests, group.log, self._replicas.engine, self._replicas.receipt_keys, self._replicas.wall_ms
            )
            first = group.propose(entries, output)
        except CorruptionError as error:
            # Nothing was written, so the requests can keep waiting for the next leader.
            if not self._yields_to_intact_replica(group, now, output):
                for request in requests:
                    self._fail(request, Corrupt(str(error)), now, out)
            return
        except ReadOnly as error:
            # Nothing was written, and another member may have free disk space.
            is_transferring = self._replicas.leader_transfer.transfer_away(group.number, now, output)
            for request in requests:
                if not is_transferring:
                    self._fail(request, error, now, out)
                elif request.is_from_peer:
                    self._redirect(request, None, now, out)
            return
        self._replicas.mark_unsynced(group.number)
        self._proposed[group.number].update(enumerate(proposals, first))
        for request in requests:
            request.phase = Phase.PROPOSED

    def _refuse_unconfirmed_expiries(
        self, group: Group, requests: Sequence[Request], now: float, out: Effects
    ) -> list[Request]:
        """Fail the writes that depend on an unconfirmed expiry, and return the others.

        Raises:
            CorruptionError: A record is corrupt. No write has been failed.
        """
        log = group.log
        ahead = PendingRecords(log.entries(log.applied + 1, log.last), log.applied + 1, self._replicas.engine.multi_get)
        refused = [
            request
            for request in requests
            if reads_records(request.asked) and self._is_expiry_unconfirmed(ahead.find, request.asked.keys)
        ]
        for request in refused:
            self._fail(request, unconfirmed_expiry(), now, out)
        return [request for request in requests if request.number in self.in_flight]

    def _redirect(self, request: Request, leader: NodeIndex | None, now: float, out: Effects) -> None:
        self._finish(request)
        request.reply(NotLeader(leader, self._is_leaderless(request.asked.group, now)), 0, now, out)

    def _forward_to_member(self, request: Request, now: float, out: Effects) -> None:
        owners = self._topology.raft_owners[request.asked.group]
        reachable = self._links.reachable() & ~(1 << self._me | request.refused)
        candidates = [owner for owner in owners if reachable >> owner & 1]
        hint = NodeIndex(self._leader_hints.get(request.asked.group, -1))
        if candidates:
            # If this node cannot reach the leader, another member may relay the operations.
            relays = hint not in candidates and (hint >= 0 or self._me in owners)
            self._forward(request, hint if hint in candidates else candidates[0], now, out, relays=relays)
        else:
            self._abort(request, "too few members of the partition can be reached", now, out)

    def _forward(self, request: Request, peer: NodeIndex, now: float, out: Effects, *, relays: bool = False) -> None:
        batch = self._new_batch()
        request.phase, request.peer = Phase.FORWARDED, peer
        self._forwarded[batch] = request
        left_ms = max(1, int((request.deadline - now) * 1000))
        kind = frames.FORWARD_KINDS.get(request.asked.kind, frames.FORWARD)
        head = pack_head(kind, space=0, batch=batch, epoch=self._topology.epoch, flags=frames.SHORT)
        out.send_peer(peer, head + request.asked.encode(left_ms, relays))
        self._links.sent(peer, now)

    def _is_leaderless(self, number: int, now: float) -> bool:
        return now - self._replicas.groups[number].led_at(now) >= LEADERLESS_SECONDS

    def _abort(self, request: Request, cause: str, now: float, out: Effects) -> None:
        if request.is_write and request.phase is not Phase.WAITING:
            self._fail(request, _unknown_outcome(cause), now, out)
            return
        owners = self._topology.raft_voters[request.asked.group]
        needed = len(owners) // 2 + 1
        responsive = self._links.responsive(now)
        alive = sum(responsive >> owner & 1 for owner in owners)
        error = NoQuorum(f"{cause}, and nothing was done", details={"required": needed, "alive": alive})
        self._fail(request, error, now, out)

    def _fail(self, request: Request, error: ClientError, now: float, out: Effects) -> None:
        self._complete(request, [error] * len(request.asked.keys), 0, now, out)

    def _complete(self, request: Request, answers: Sequence[Answer], term: int, now: float, out: Effects) -> None:
        self._finish(request)
        request.reply(answers, term, now, out)

    def _finish(self, request: Request) -> None:
        del self.in_flight[request.number]


def _unknown_outcome(cause: str) -> RequestTimeout:
    return RequestTimeout(f"{cause}; the write may still be applied", details={"cause": cause})
