"""The CP mode on one node. Reads and writes are rejected unless a majority of their Raft group is reachable.

Each step receives a *tick*, which holds the time and the input that has arrived. Client operations arrive in *columns*:
batches of one kind of operation, stored as parallel lists. A *learner* is a replica that may have lost votes or entries
(see :mod:`kvbus.consensus.quorum`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from typing import cast

from kvbus.consensus.group import Group
from kvbus.consensus.messages import Output
from kvbus.core.keyspace import Keyspace, keyspace_dropped
from kvbus.core.locator import Locator
from kvbus.core.ordering.duplicate_filter import ForwardFilter
from kvbus.core.quorum import mask_of
from kvbus.core.request import RequestColumns, ScanRequest
from kvbus.core.tick import Effects, Tick
from kvbus.core.transaction import TXN
from kvbus.core.types import BatchId, NodeIndex
from kvbus.errors import ClientError, Corrupt, Overloaded, PeerProtocolError, UnknownKeyspace
from kvbus.ports.mode import DataState, Mode, ModeContext, ReplicaState
from kvbus.wire.peer_frames import HEAD_BYTES, Head, pack_head, unpack_head
from kvbus_modes.cp import frames
from kvbus_modes.cp.export import CpExporter
from kvbus_modes.cp.frames import Answer, GroupRequest, NotLeader
from kvbus_modes.cp.raft.entries import Outcome
from kvbus_modes.cp.raft.replicas import Replicas
from kvbus_modes.cp.rebalancing.frames import read_transfer_request
from kvbus_modes.cp.requests.calls import MODE, Calls, split_operations
from kvbus_modes.cp.requests.dispatch import Requests
from kvbus_modes.cp.requests.leader_reads import read_local
from kvbus_modes.cp.requests.local_reads import LocalReads, ReadIndex
from kvbus_modes.cp.requests.pending import Reply, Request
from kvbus_modes.cp.requests.put_batching import PutBatcher
from kvbus_modes.cp.requests.ranges import OrderedScans
from kvbus_modes.cp.requests.scans import Scans

_TOKEN = "rev"
_TIME_JOB = "raft"
_RAFT_FRAME_KINDS = (frames.RAFT, frames.BEATS, frames.BEAT_ANSWERS)
_CLIENT_FRAME_KINDS = frozenset({frames.RAFT, frames.READ_INDEX, frames.FORWARD, frames.INCREMENT, frames.SET_EXPIRY})
"""The frames that count as client load."""
_BATCH_BITS = 38
_RETRY_AFTER_MS = 20
_LEADER_TRANSFER_SECONDS = 2.0
_UNSENT_SECONDS = 2.0
_SWEEP_SECONDS = 0.05


class CpMode(Mode):
    """The state machine of the CP mode on one node. See :class:`kvbus.ports.mode.Mode`."""

    def __init__(self, context: ModeContext) -> None:
        self._context, self._pacer = context, context.pacer
        topology, links = context.topology, context.links
        self._keyspaces = {name: ks for name, ks in context.keyspaces.items() if ks.mode == MODE}
        self._locators = {name: Locator(topology, ks) for name, ks in self._keyspaces.items()}
        self._next_batch = context.incarnation << _BATCH_BITS
        self._calls = Calls(context.me, topology, context.metrics, self._keyspaces)
        self._replicas = Replicas(context, self._committed, self._applied)
        self._requests = Requests(links, topology, self._replicas, self._new_batch)
        self._reads = LocalReads(context, self._replicas, self._calls, self._new_batch, self._dispatch)
        self._scans = Scans(
            topology.raft_group_of,
            self._send_to_leader,
            self._read_stale,
            self._reads.confirm_scan,
            self._read_confirmed,
            self._complete_scan,
        )
        self._ranges = OrderedScans(topology.raft_group_of, self._send_to_leader, self._read_stale, self._complete_scan)
        self._put_batcher = PutBatcher()
        self._output = Output()
        self._exporter = CpExporter(context, self._replicas, self._requests, self._output)
        self._forwards = ForwardFilter(_BATCH_BITS)
        # Responses to peers whose link is down, each with the time at which it expires.
        self._unsent: deque[tuple[float, NodeIndex, bytes]] = deque()
        # The time of the next sweep of in-flight requests for timeouts and retries.
        self._sweep_at: float | None = None
        self._stop_by: float | None = None
        self._leading = 0
        # The replicas that started with the node and have not caught up yet. Replicas that move here later are omitted.
        self._catching_up: list[Group] = []

    @property
    def token_name(self) -> str:
        """The reply field that carries a version token."""
        return _TOKEN

    def step(self, tick: Tick, out: Effects) -> None:
        """Process one tick's input and add all resulting effects to ``out``."""
        now, output = tick.now, self._output
        if self._sweep_at is None:
            self._replicas.begin(now, output)
            self._catching_up = list(self.groups.values())
            self._sweep_at = now
        elif tick.topology_changed:
            for number in self._replicas.moves.apply_topology(now, output):
                self._requests.replica_moved(number, now, output, out)
        self._replicas.process_tick(tick, output, out)
        if tick.links:
            self._handle_link_changes(tick, out)
        if tick.links or tick.topology_changed or tick.append_failed:
            self._reads.sweep(now, out, everything=True)
        for peer, frame in tick.frames:
            try:
                self._handle_frame(peer, frame, now, out)
            except PeerProtocolError as error:
                out.trace("peer_protocol_error", peer=peer, reason=str(error))
                self._context.metrics.peer_protocol_errors_total += 1
        for columns in tick.requests:
            self._start(columns, now, out)
        if self._put_batcher.due_at < inf:
            self._dispatch_batched_puts(now, out)
        for scan in tick.scans:
            self._start_scan(scan, now, out)
        if tick.is_stopping and (self._stop_by is None or now >= self._sweep_at):
            self._transfer_all_leaderships(now)
        if now >= self._sweep_at:
            self._sweep_at = now + _SWEEP_SECONDS
            self._reads.sweep(now, out)
            self._requests.sweep(now, output, out)
        self._finish(now, out)
        if self._put_batcher.due_at < inf and self._dispatch_batched_puts(now, out):
            self._finish(now, out)
        out.wake(min(self._replicas.poll_at, self._replicas.background_at, self._put_batcher.due_at))
        if self._requests.in_flight or self._calls.pending or tick.is_stopping:
            out.wake(self._sweep_at)

    def jobs(self) -> Mapping[str, float]:
        """Return a periodic job, which ensures that a node without any other input still receives a tick."""
        return {_TIME_JOB: 5.0}

    def pending(self) -> int:
        """Return the number of client operations in flight.

        While the node shuts down, the count includes the groups that it still leads and the requests forwarded by
        peers.
        """
        return self._calls.pending + (self._leading + len(self._requests.in_flight) if self._stop_by is not None else 0)

    def exporter(self) -> CpExporter:
        """Return the part of the mode that supports backups."""
        return self._exporter

    def leaders(self) -> Mapping[int, NodeIndex]:
        """Return the leader of each partition whose leader this node knows."""
        return self._replicas.leaders()

    def replica_states(self) -> Mapping[int, ReplicaState]:
        """Map each group to the state of this node's replica. Learners are omitted, as they may have lost entries."""
        context, states = self._context, dict[int, ReplicaState]()
        is_intact = not (context.topology.witnesses >> context.me & 1 or context.engine.stats().get("damaged_tables"))
        for number, group in self._replicas.groups.items():
            log, lead, caught_up = group.log, group.lead, 0
            if lead is not None and group.commit >= lead.start:
                peers = [
                    peer for peer, each in lead.followers.items() if each.match >= group.commit and not each.learner
                ]
                caught_up = mask_of([context.me, *peers])
            if not log.learner:
                has_data = int(is_intact and log.is_whole)
                states[number] = ReplicaState(has_data, log.term, log.term_at(log.last), log.last, caught_up)
        return states

    def open(self, keyspace: Keyspace) -> None:
        """Start serving another keyspace. Its data is stored in the existing Raft groups."""
        if keyspace.name not in self._keyspaces:
            self._replicas.snapshots.open(keyspace)
        self._keyspaces[keyspace.name] = keyspace
        self._locators[keyspace.name] = Locator(self._context.topology, keyspace)

    def drop(self, keyspace: Keyspace) -> None:
        """Stop serving a keyspace. The Raft logs stay, so their indexes keep growing."""
        del self._keyspaces[keyspace.name], self._locators[keyspace.name]
        self._replicas.snapshots.exclude(keyspace)

    @property
    def steps_during_commits(self) -> bool:
        """Whether the mode can be stepped while an fsync is in flight."""
        return True

    @property
    def can_move(self) -> bool:
        """Whether partitions can move between nodes."""
        return True

    def has_copied(self, partition: int) -> bool:
        """Return whether this node has copied a partition that it is about to own."""
        return self._replicas.moves.has_copied(partition)

    def has_taken(self, partition: int) -> bool:
        """Return whether this node has received all data from a partition's previous owner."""
        return self._replicas.moves.has_taken(partition)

    def holds_nothing(self) -> bool:
        """Return whether this node has handed all its data over to the current owners."""
        return self._replicas.moves.holds_nothing()

    def data_state(self) -> DataState:
        """Return the state of this node's replicas."""
        if self._replicas.learners():
            return DataState.INCOMPLETE
        self._catching_up = [
            group for group in self._catching_up if not group.has_caught_up and self.groups.get(group.number) is group
        ]
        return DataState.CATCHING_UP if self._catching_up else DataState.CURRENT

    def status(self) -> dict[str, int]:
        """Return counters and gauges by name."""
        return {
            "pending_operations": self._calls.pending,
            "groups": len(self._replicas.groups),
            "groups_without_leader": self._replicas.leaderless(),
            "leaders": self._replicas.leading(),
            "leader_changes_total": self._replicas.leader_changes(),
            "pending_proposals": self._requests.proposed(),
            "learners": self._replicas.learners(),
            "collection_lag_seconds": self._replicas.collection_lag_seconds(),
        }

    @property
    def groups(self) -> Mapping[int, Group]:
        """This node's replicas, by group number."""
        return self._replicas.groups

    def _handle_link_changes(self, tick: Tick, out: Effects) -> None:
        if lost := [peer for peer, is_up in tick.links if not is_up]:
            # The peers may reconnect with a different version of kvbus.
            self._reads.capable_peers &= ~mask_of(lost)
            self._requests.links_lost(lost, tick.now, self._output, out)
        self._send_unsent(tick.now, out)

    def _finish(self, now: float, out: Effects) -> None:
        """Process the groups' output until none is left.

        This takes a loop, because applying entries completes writes and can unblock reads.
        """
        output, requests = self._output, self._requests
        if self._reads.confirmed:
            self._reads.finish(now, output, out)
        requests.propose(now, output, out)
        while True:
            unconfirmed, requests.unconfirmed = requests.unconfirmed, {}
            for number in unconfirmed:
                if number in self._replicas.groups:
                    self._replicas.tick(number, now, output)
            self._replicas.perform(output, now, out)
            if not output.reads and not output.lost_reads:
                return
            reads, output.reads = cast("list[Request]", output.reads), []
            lost, output.lost_reads = cast("list[Request]", output.lost_reads), []
            for request in reads:
                requests.read(request, now, output, out)
            requests.retry_reads(lost, now, output, out)

    def _handle_frame(self, peer: NodeIndex, frame: bytes, now: float, out: Effects) -> None:
        head = unpack_head(frame)
        if head.kind in _CLIENT_FRAME_KINDS:
            self._pacer.record_frame(frame)
        if head.kind in _RAFT_FRAME_KINDS:
            self._reads.capable_peers |= (head.flags & frames.KNOWS_READ_INDEX) << peer
            self._replicas.handle_frame(peer, head, frame, now, self._output)
        elif head.kind == frames.READ_INDEX:
            self._reads.serve(peer, head.batch, frame[HEAD_BYTES:], out)
        elif head.kind == frames.READ_INDEX_ANSWER:
            self._reads.handle_response(peer, head, frame[HEAD_BYTES:], now, out)
        elif head.kind in (frames.FORWARD, frames.INCREMENT, frames.SET_EXPIRY, frames.TRANSACTION):
            self._serve_forward(peer, head, frames.read_forward(frame[HEAD_BYTES:]), now, out)
        elif head.kind == frames.FORWARD_ANSWER:
            self._requests.handle_response(peer, head, frame[HEAD_BYTES:], now, self._output, out)
        elif head.kind == frames.SNAPSHOT and head.epoch < self._context.topology.epoch:
            # The sender may not know about a new keyspace yet, so its snapshot could omit that keyspace's records.
            return
        elif head.kind == frames.SNAPSHOT:
            self._replicas.snapshots.handle_part(peer, head.space, frame[HEAD_BYTES:], self._output, out)
        elif head.kind == frames.SNAPSHOT_ANSWER:
            self._replicas.snapshots.handle_ack(peer, head.space, frame[HEAD_BYTES:], now, out)
            self._replicas.schedule_transfers()
        elif head.kind in (frames.REBUILD_REQUEST, frames.REBUILD_GRANT):
            self._replicas.corrupt.handle_frame(peer, head, now, out)
        elif head.kind == frames.CARRY:
            transfer_request, step_down = (
                read_transfer_request(frame[HEAD_BYTES:]),
                partial(self._transfer_leadership, now),
            )
            self._replicas.moves.source.handle_request(peer, head.space, transfer_request, step_down, now, out)
            self._replicas.schedule_transfers()
        elif head.kind == frames.CARRIED:
            self._replicas.moves.target.handle_response(peer, head.space, frame[HEAD_BYTES:], now, out)
            self._replicas.schedule_transfers()
        else:
            raise PeerProtocolError(f"unknown CP frame kind {head.kind:#x}")

    def _serve_forward(
        self, peer: NodeIndex, head: Head, group_request: GroupRequest, now: float, out: Effects
    ) -> None:
        if not self._forwards.accept(peer, head.batch):
            return
        if group_request.group not in self._replicas.groups:
            # The replica has moved, and the sender will soon learn the new topology.
            self._respond_to_peer(peer, head, NotLeader(None, False), 0, now, out)
            return
        reply = partial(self._respond_to_peer, peer, head)
        if group_request.space in self._context.topology.dropped_spaces:
            error = UnknownKeyspace("the keyspace was dropped; retry only if its name has been added again")
            reply([error] * len(group_request.keys), 0, now, out)
            return
        self._requests.begin(group_request, reply, now, self._output, out, from_peer=True)

    def _transfer_leadership(self, now: float, number: int) -> None:
        self._replicas.leader_transfer.transfer_away(number, now, self._output)

    def _respond_to_peer(
        self,
        peer: NodeIndex,
        forward: Head,
        answers: Sequence[Answer] | NotLeader,
        term: int,
        now: float,
        out: Effects,
    ) -> None:
        flags, payload = frames.pack_answer(answers, term, forward.flags)
        epoch = self._context.topology.epoch
        frame = pack_head(frames.FORWARD_ANSWER, space=0, batch=forward.batch, epoch=epoch, flags=flags) + payload
        if self._context.links.reachable() >> peer & 1:
            out.send_peer(peer, frame)
            return
        # The request arrived over the peer's connection to this node. This node's connection to the peer may recover
        # slightly later, so keep the response until then.
        while self._unsent and self._unsent[0][0] < now:
            self._unsent.popleft()
        self._unsent.append((now + _UNSENT_SECONDS, peer, frame))

    def _send_unsent(self, now: float, out: Effects) -> None:
        unsent, self._unsent = self._unsent, deque()
        for until, peer, frame in unsent:
            if self._context.links.reachable() >> peer & 1:
                out.send_peer(peer, frame)
            elif now < until:
                self._unsent.append((until, peer, frame))

    def _start(self, columns: RequestColumns, now: float, out: Effects) -> None:
        count = len(columns.calls)
        self._pacer.record_operations(count)
        if self._calls.pending + count > self._context.limits.pending_ops:
            self._context.metrics.shed_total += count
            self._calls.fail(columns, _overloaded(), out)
            return
        self._calls.pending += count
        options = columns.options
        if columns.kind == "get" and not (options.stale or options.receipt or options.with_ttl):
            self._reads.begin(columns, self._locators[columns.keyspace].engine_keys(columns.keys), now, out)
        elif columns.kind == "put":
            self._put_batcher.add(columns, now)
        else:
            self._dispatch(columns, now, now, out)

    def _dispatch_batched_puts(self, now: float, out: Effects) -> bool:
        """Dispatch the batched puts if they are due, and return whether any were dispatched."""
        found = self._put_batcher.pop_due(self._calls.puts_in_flight, now)
        for columns in found:
            self._calls.puts_in_flight += len(columns.keys)
            self._dispatch(columns, self._put_batcher.since, now, out)
        return bool(found)

    def _dispatch(self, columns: RequestColumns, begun: float, now: float, out: Effects) -> None:
        """Dispatch operations to their leaders. ``begun`` is the time at which the operations arrived.

        Stale reads are served locally if possible.
        """
        locator, group_of = self._locators.get(columns.keyspace), self._context.topology.raft_group_of
        if locator is None or locator.keyspace.typed != (columns.calls[0].view is not None):
            # The operations were waiting in a batch, or for a local read, when the keyspace was dropped.
            self._calls.answer(columns, 0, begun, [keyspace_dropped(columns.keyspace)] * len(columns.keys), 0, now, out)
            return
        if columns.kind == TXN:
            columns = self._calls.reject_misplaced(columns, locator.keyspace, begun, now, out)
        for part, group_request in split_operations(columns, locator, group_of, self._context.limits):
            reply = partial(self._calls.answer, part, group_request.group, begun)
            answers = self._read_stale(group_request, now, out) if columns.options.stale else None
            if answers is None:
                self._requests.begin(group_request, reply, now, self._output, out, from_peer=False, waited=now - begun)
            else:
                reply(answers, 0, now, out)

    def _read_stale(self, group_request: GroupRequest, now: float, out: Effects) -> list[Answer] | None:
        """Serve a stale read from the local replica. Return None if that replica is not a voter or is unreadable."""
        group = self._replicas.serving(group_request.group)
        if group is None or not self._replicas.is_voter(group_request.group):
            return None
        self._replicas.apply(group, now, self._output, out)
        answers, _ = read_local(self._context.engine, group_request, self._replicas.wall_ms)
        if isinstance(answers[0], Corrupt):
            self._replicas.corrupt.suspect(group_request.group)
            return None
        return answers

    def _read_confirmed(self, group_request: GroupRequest, index: ReadIndex, now: float) -> list[Answer] | None:
        """Serve a read from the local replica after its read index was confirmed.

        Return None if the leader must serve the read instead.
        """
        number = group_request.group
        # The replica may have moved away or lost data since the confirmation.
        if not self._replicas.is_voter(number) or self._replicas.groups[number].log.applied < index.applied:
            return None
        wall_ms = index.wall_ms + int((now - index.at) * 1000)
        answers, expired = read_local(self._context.engine, group_request, wall_ms)
        if isinstance(answers[0], Corrupt):
            self._replicas.corrupt.suspect(number)
            return None
        # An expired value may be reported as absent only after the leader has removed it, so the leader serves this
        # read.
        return None if expired else answers

    def _send_to_leader(self, group_request: GroupRequest, reply: Reply, now: float, out: Effects) -> None:
        self._requests.begin(group_request, reply, now, self._output, out, from_peer=False)

    def _start_scan(self, scan: ScanRequest, now: float, out: Effects) -> None:
        self._pacer.record_operations(scan.limit)
        self._calls.pending += 1
        if self._calls.pending > self._context.limits.pending_ops:
            self._context.metrics.shed_total += 1
            self._complete_scan(scan, _overloaded(), now, now, out)
            return
        if scan.range is not None:
            self._ranges.start(scan, scan.range, now, out)
            return
        try:
            self._scans.start(scan, self._keyspaces[scan.keyspace], now, out)
        except ClientError as error:
            self._complete_scan(scan, error, now, now, out)

    def _complete_scan(
        self, scan: ScanRequest, error: ClientError | None, begun: float, now: float, out: Effects
    ) -> None:
        self._calls.pending -= 1
        self._context.metrics.requests("scan", MODE, error.code if error else "ok").observe(now - begun)
        if error is None:
            out.reply(scan.call)
        else:
            out.fail(scan.call, error)

    def _committed(self, group: Group, now: float, out: Effects) -> bool:
        return self._requests.committed(group, now, out)

    def _applied(self, group: Group, first: int, outcomes: Sequence[list[Outcome]], now: float, out: Effects) -> None:
        self._requests.applied(group, first, outcomes, now, out)

    def _transfer_all_leaderships(self, now: float) -> None:
        if self._stop_by is None:
            self._stop_by = now + _LEADER_TRANSFER_SECONDS
        self._leading = self._replicas.leader_transfer.transfer_all(now, self._output) if now < self._stop_by else 0

    def _new_batch(self) -> BatchId:
        self._next_batch += 1
        return BatchId(self._next_batch)


def _overloaded() -> Overloaded:
    return Overloaded("the node has too many operations in flight", details={"retry_after_ms": _RETRY_AFTER_MS})
