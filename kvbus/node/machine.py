"""The node as a pure state machine that turns ticks into effects.

The node routes each tick's operations, scans and frames to their modes, tracks the state of the peer links, and answers
requests about the node itself. It reads no clock and owns no socket.

A *tick* is the input of one step: the time and everything that has arrived. *Effects* are the actions that the caller
performs after the step. A *mode* is the plug-in that serves AP or CP keyspaces.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from math import inf

from kvbus.cluster.change_requests import MEMBER_OPERATIONS
from kvbus.cluster.clock import CLOCK_KINDS, ClusterClock
from kvbus.cluster.feature_gate import FeatureGate
from kvbus.cluster.gossip import GOSSIP_JOB, Gossip
from kvbus.cluster.membership import KINDS, Membership
from kvbus.cluster.readiness import Readiness
from kvbus.core.backup.advice import SALVAGE_ADVICE
from kvbus.core.capabilities import BUILT_IN, Capabilities
from kvbus.core.faults import link_rules
from kvbus.core.held_operations import HeldOperations
from kvbus.core.keyspace import DEFAULT_KEYSPACE, DroppedKeyspace, Keyspace, keyspace_dropped
from kvbus.core.operations import WATCH
from kvbus.core.quorum import mask_of
from kvbus.core.request import NodeRequest, RequestColumns, ScanRequest
from kvbus.core.tick import REPAIR_NOW, Effects, Tick
from kvbus.core.topology.changes import pending_moves
from kvbus.core.topology.features import gated_values
from kvbus.core.types import Lsn, NodeIndex
from kvbus.errors import (
    BadRequest,
    ClientError,
    Corrupt,
    CorruptionError,
    RequestTimeout,
    ShuttingDown,
    StaleEpoch,
    UnknownKeyspace,
    Unsupported,
)
from kvbus.node.backup.handler import BACKUP_OPERATIONS, Exports
from kvbus.node.digests import replica_digests
from kvbus.node.dropped_data import DroppedData
from kvbus.node.ordered_scans import narrow
from kvbus.node.watch.handler import Watches
from kvbus.node.watch.relay import RELAY_KINDS, WatchRelay
from kvbus.ports.mode import DataState, Mode, ModeContext

PROTOCOL_VERSION = 1
_STARTUP_WAIT_SECONDS = 2.0
"""How long a starting node waits for links to all other members before it serves clients without them."""
_NODE_KINDS = KINDS | RELAY_KINDS | CLOCK_KINDS
"""The first bytes of the peer frames that belong to no mode."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Identity:
    """This node's short id, name, cluster name and software version.

    The short id is the node's index in the topology's list of members. ``node_ids`` returns a mapping from node names
    to data directory ids. It covers this node and the members that this node has connected to.
    """

    me: NodeIndex
    name: str
    cluster: str
    version: str
    node_ids: Callable[[], Mapping[str, str]] = dict
    client_domain: str = ""


@dataclass(frozen=True, kw_only=True, slots=True)
class ModeTable:
    """The modes of a node and the tables that route input to them. The mappings grow when a new mode starts.

    Attributes:
        modes: The state machine of each mode, by name.
        frame_modes: The name of the mode that handles each kind of peer frame.
        operations: The requests that each mode serves, by the mode's name.
        capabilities: The capabilities of each installed mode, by name.
        open_keyspace: A function that makes a mode serve a new or reconfigured keyspace. It returns the mode's periodic
            jobs if the mode was not running yet.
        drop_keyspace: A function that makes a mode stop serving a keyspace. It returns jobs in the same way.
    """

    modes: Mapping[str, Mode]
    frame_modes: Mapping[int, str]
    operations: Mapping[str, Mapping[str, frozenset[str]]]
    capabilities: Mapping[str, Capabilities] = field(default_factory=lambda: BUILT_IN)
    open_keyspace: Callable[[Keyspace], Mapping[str, float]] | None = None
    drop_keyspace: Callable[[DroppedKeyspace], Mapping[str, float]] | None = None


@dataclass(frozen=True, kw_only=True, slots=True)
class ClusterProtocols:
    """The components that track the other members: their health, topology, handshakes, features and clocks."""

    gossip: Gossip
    membership: Membership | None = None
    readiness: Readiness | None = None
    gate: FeatureGate | None = None
    clock: ClusterClock | None = None


class Node:
    """The state machine of one cluster member.

    Args:
        context: The topology, keyspaces, links, engine, limits and metrics, which the node shares with its modes.
        held: The operations that wait for an earlier operation on the same key.
        relay: The relay of watch requests between this node and other members.
        serves_digests: Whether clients may use ``admin.digests``, which reads all local replicas.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        context: ModeContext,
        mode_table: ModeTable,
        protocols: ClusterProtocols,
        held: HeldOperations | None = None,
        watches: Watches | None = None,
        relay: WatchRelay | None = None,
        serves_digests: bool = False,
    ) -> None:
        self.identity = identity
        self.topology = context.topology
        self.keyspaces = context.keyspaces
        self.modes = mode_table.modes
        self.operations = mode_table.operations
        self.capabilities = mode_table.capabilities
        self.links = context.links
        self.gossip = protocols.gossip
        self.clock = protocols.clock
        self.engine = context.engine
        self.limits = context.limits
        self.metrics = context.metrics
        self.stopping = self._is_closed = False
        # True until the links to the peers are up. Without its peers, the node could report a key as absent although
        # other replicas have it.
        self.starting = True
        self._startup_deadline = inf
        self._held_requests: list[RequestColumns] = []
        self._held_scans: list[ScanRequest] = []
        # The deadline of each request that was queued during start-up.
        self._held_deadlines: dict[RequestColumns, float] = {}
        self._held = held
        self._membership = protocols.membership
        self._watches = watches
        self._relay = relay
        self._exports = Exports(context, self.modes, self.capabilities)
        self._readiness = protocols.readiness or Readiness(self.topology, self.links)
        # The newest log sequence number (LSN) when the modes finished rebuilding. The rebuild is complete once this LSN
        # is durable.
        self._rebuilt_lsn: Lsn | None = None
        self._gate = protocols.gate
        # Maps each refused kind of operation to the reason. It is empty unless a connected member runs an older
        # version.
        self._unsupported: dict[str, str] = {}
        self._update_gate()
        self._open, self._drop = mode_table.open_keyspace, mode_table.drop_keyspace
        self._dropped_data = DroppedData(self.engine, self.topology)
        self._serves_digests = serves_digests
        self._frame_modes = mode_table.frame_modes
        self._mode_of = {name: keyspace.mode for name, keyspace in self.keyspaces.items()}
        self._single_mode = next(iter(self.modes.values())) if len(self.modes) == 1 else None

    def step(self, tick: Tick, out: Effects) -> None:
        """Process one tick and add the resulting effects to ``out``."""
        for peer, is_up in tick.links:
            self.links.set(peer, is_up)
            if is_up:
                self.gossip.record_link_up(peer)
        if tick.has_left:
            self.links.left()
        for reason in tick.fences:
            self.links.fenced(reason)
        if tick.links or tick.reached_by or tick.is_rebuilding:
            self._readiness.record_handshakes(tick)
            self._update_gate()
        is_about_members = bool(tick.links or tick.jobs or tick.offer)
        heard: NodeIndex | None = None
        senders = 0
        for peer, frame in tick.frames:
            if peer != heard:
                heard = peer
                senders |= 1 << peer
                self.links.heard(peer, tick.now)
            if frame[:1] in _NODE_KINDS:
                is_about_members = True
        if former := senders & ~self.topology.living:
            # Drop data frames from former members. A force-removed node may still be connected, and its old records
            # would bring deleted keys back.
            tick.frames = [(peer, frame) for peer, frame in tick.frames if not former >> peer & 1 or frame[:1] in KINDS]
        if (clock := self.clock) is not None:
            tick.wall_ms = clock.read(tick.now, tick.wall_ms)
            if is_about_members or tick.now >= clock.due:
                self.metrics.peer_protocol_errors_total += clock.exchange(tick, out)
                tick.wall_ms = clock.time_ms
        if is_about_members and self._relay is not None:
            self._relay.receive(tick, out)
        if self._membership is not None and (is_about_members or tick.now >= self._membership.due):
            count = len(self.topology.members)
            self._membership.step(tick, out)
            self._is_closed = self._membership.is_closed
            if tick.topology_changed:
                self._update_keyspaces(tick, out)
                self._update_gate()
            for member in range(count, len(self.topology.members)):
                # Treat a new member as alive now, so that it is not suspected before it could send a heartbeat.
                self.gossip.record_link_up(NodeIndex(member))
        if self.topology.dropped_spaces and (tick.topology_changed or tick.now >= self._dropped_data.check_at):
            self._dropped_data.step(tick, out)
        tick.fell_silent = self.links.poll(tick.now)
        if tick.jobs or tick.gossip:
            self._step_gossip(tick, out)
        tick.is_stopping = self.stopping
        if self._held is not None:
            self._held.expire(tick.now, out)
        self._serve(tick, out)
        if out.replies and self._held is not None:
            self._start_held_operations(self._held, tick, out)
        if self._watches is not None:
            self._watches.step(tick, self.stopping or bool(self.links.rejected_reason), out)
        if self._relay is not None and self._relay.is_active:
            self._relay.finish_step(tick, out)
        if self._exports.pins:
            self._exports.step(tick, out)
        if not (self._readiness.is_address_confirmed or self.starting):
            self._readiness.confirm_address(tick.now)
        out.rebuild_finished = self._readiness.is_rebuilding and self._is_rebuilt_durably(tick)
        if out.rebuild_finished:
            self._readiness.is_rebuilding, self._rebuilt_lsn = False, None

    def _update_gate(self) -> None:
        if self._gate is not None:
            self._unsupported = self._gate.refused_operations()

    def _is_rebuilt_durably(self, tick: Tick) -> bool:
        """Return whether the rebuild is complete, and a power failure can no longer undo any part of it."""
        if tick.append_failed or not self._readiness.has_current_topology() or self._mode_lacks_data():
            self._rebuilt_lsn = None
            return False
        if self._rebuilt_lsn is None:
            self._rebuilt_lsn = self.engine.applied_lsn
        return self._rebuilt_lsn <= self.engine.durable_lsn

    def _update_keyspaces(self, tick: Tick, out: Effects) -> None:
        """Apply the keyspaces that were dropped, added or reconfigured after the cluster was created."""
        before = {name: (keyspace.mode, keyspace.typed) for name, keyspace in self.keyspaces.items()}
        for dropped in self.topology.state.dropped:
            if self._drop is not None:
                out.new_jobs |= self._drop(dropped)
        for keyspace in self.topology.state.keyspaces:
            if self.keyspaces.get(keyspace.name) != keyspace and self._open is not None:
                out.new_jobs |= self._open(keyspace)
        self._mode_of = {name: keyspace.mode for name, keyspace in self.keyspaces.items()}
        self._single_mode = next(iter(self.modes.values())) if len(self.modes) == 1 else None
        after = {name: (keyspace.mode, keyspace.typed) for name, keyspace in self.keyspaces.items()}
        if gone := {name for name, kind in before.items() if after.get(name) != kind}:
            tick.requests, self._held_requests = map(
                partial(self._reject_dropped, out), (tick.requests, self._held_requests)
            )
            for scans in (tick.scans, self._held_scans):
                for scan in [scan for scan in scans if scan.keyspace in gone]:
                    scans.remove(scan)
                    out.fail(scan.call, keyspace_dropped(scan.keyspace))

    def _reject_dropped(self, out: Effects, requests: list[RequestColumns]) -> list[RequestColumns]:
        """Reject the operations that were parsed for a keyspace that no longer exists, and return the others.

        If a new keyspace has the same name, mode and ``typed`` setting, the operations apply to the new keyspace.
        """
        kept: list[RequestColumns] = []
        for columns in requests:
            mode = self.modes.get(self._mode_of.get(columns.keyspace, ""))
            if mode is not None and all(
                call.token_name == mode.token_name and (call.view is not None) == self.keyspaces[columns.keyspace].typed
                for call in columns.calls
            ):
                kept.append(columns)
            else:
                _reject_columns(columns, keyspace_dropped(columns.keyspace), out)
        return kept

    def _serve(self, tick: Tick, out: Effects) -> None:
        for request in tick.node_requests:
            self._handle_node_request(request, tick, out)
        if self.starting:
            self._hold_during_startup(tick, out)
        if self.stopping or self._is_closed or self.links.rejected_reason:
            self._reject_requests(tick, out)
        if self._unsupported:
            self._reject_unsupported(tick, out)
        if tick.scans:
            self._narrow_scans(tick, out)
        if self._single_mode is not None:
            self._single_mode.step(tick, out)
            return
        for name, part in self._split(tick).items():
            self.modes[name].step(part, out)

    def _narrow_scans(self, tick: Tick, out: Effects) -> None:
        scans, tick.scans = tick.scans, []
        for scan in scans:
            try:
                tick.scans.append(narrow(scan, self.keyspaces[scan.keyspace], self.topology.shift))
            except BadRequest as error:
                out.fail(scan.call, error)

    def _start_held_operations(self, held: HeldOperations, tick: Tick, out: Effects) -> None:
        """Start the operations that waited for this step's replies. Repeat while their replies unblock others."""
        count = 0
        while len(out.replies) > count:
            answered, count = out.replies[count:], len(out.replies)
            requests = held.release(answered, tick.now)
            if requests and self.topology.dropped_spaces:
                requests = self._reject_dropped(out, requests)
            if requests:
                following = Tick(tick.now, tick.wall_ms)
                following.requests, following.is_stopping = requests, tick.is_stopping
                self._serve(following, out)

    def _step_gossip(self, tick: Tick, out: Effects) -> None:
        self.metrics.peer_protocol_errors_total += self.gossip.receive(tick.gossip)
        # If no peer accepts this process, it must not send heartbeats, which would make the member look alive.
        if GOSSIP_JOB in tick.jobs and not self.links.rejected_reason:
            out.published += self.gossip.run_round(self.topology, self.links.reachable())

    def pending(self) -> int:
        """Return the number of client operations in flight in all modes."""
        held = sum(len(columns.calls) for columns in self._held_requests) + len(self._held_scans)
        return held + sum(mode.pending() for mode in self.modes.values())

    def is_ready(self) -> bool:
        """Return whether this node can serve clients. A rolling restart waits for this before it stops another node."""
        return not self.unready_reasons()

    def unready_reasons(self) -> dict[str, str]:
        """Return why this node is not ready: an explanation for each reason code. Empty if it is ready."""
        reasons: dict[str, str] = {}
        if self.starting:
            reasons["starting"] = "the node is connecting to the other members"
        if self.stopping:
            reasons["stopping"] = "the node is stopping"
        if self.links.rejected_reason:
            reasons["not_accepted"] = self.links.rejected_reason
        if not self._readiness.has_current_topology():
            reasons["outdated_topology"] = (
                "the node's topology may be outdated; if this lasts, start the members that are down, and check this "
                "node's links and free disk space"
            )
        if self.lacks_data():
            reasons["rebuilding"] = (
                "the node's replicas are incomplete; if this lasts, start or force-remove the members that are down"
            )
        elif self.is_catching_up():
            reasons["catching_up"] = (
                "the node's CP replicas have not caught up with their Raft groups since it started; if this lasts, "
                f"start the members that are down, and check this node's links and free disk space; {SALVAGE_ADVICE}"
            )
        if peers := self._readiness.not_reached_by():
            reasons["not_reached"] = (
                f"{', '.join(self.topology.names(peers))} cannot connect to this node yet; if this lasts, check that "
                "its advertised peer address leads here"
            )
        return reasons

    def lacks_data(self) -> bool:
        """Return whether this node has yet to receive data that it should have."""
        return self._readiness.is_rebuilding or self._mode_lacks_data()

    def is_catching_up(self) -> bool:
        """Return whether intact replicas may still lack the writes that they missed before this node started."""
        return DataState.CATCHING_UP in self._data_states()

    def _mode_lacks_data(self) -> bool:
        return DataState.INCOMPLETE in self._data_states()

    def _data_states(self) -> list[DataState]:
        # A mode that does not inherit from the ``Mode`` protocol may lack the method.
        return [getattr(type(mode), "data_state", Mode.data_state)(mode) for mode in self.modes.values()]

    def stats(self) -> dict[str, int]:
        """Return counters and gauges by name."""
        found = self._engine_stats() | self.metrics.answered() | self.metrics.resources()
        for mode_name, mode in self.modes.items():
            found |= {f"{mode_name}_{name}": value for name, value in mode.status().items()}
        found["links_lost_total"] = self.links.lost_total
        found["shed_total"] = self.metrics.shed_total
        found["peer_protocol_errors_total"] = self.metrics.peer_protocol_errors_total
        found["bad_requests_total"] = self.metrics.bad_requests_total
        found["damaged_reads_total"] = self.metrics.damaged_reads_total
        found["backup_pins"] = len(self._exports.pins)
        if self.clock is not None:
            found |= {"clock_offset_ms": self.clock.offset_ms, "clock_confirmed": int(self.clock.is_confirmed)}
        found["topology_epoch"] = self.topology.epoch
        found["moving_replicas"] = len(pending_moves(self.topology.state))
        if self._membership is not None:
            found |= self._membership.stats()
        return found

    def _split(self, tick: Tick) -> dict[str, Tick]:
        """Split the tick into one tick per mode. Every mode receives the events about links and commits."""
        parts: dict[str, Tick] = {}
        for name in self.modes:
            part = parts[name] = Tick(tick.now, tick.wall_ms)
            part.links, part.persisted, part.append_failed = tick.links, tick.persisted, tick.append_failed
            part.fell_silent, part.is_rebuilding, part.jobs = tick.fell_silent, tick.is_rebuilding, tick.jobs
            part.is_stopping, part.topology_changed = tick.is_stopping, tick.topology_changed
            part.repairs = tick.repairs
        for columns in tick.requests:
            parts[self._mode_of[columns.keyspace]].requests.append(columns)
        for scan in tick.scans:
            parts[self._mode_of[scan.keyspace]].scans.append(scan)
        for peer, frame in tick.frames:
            owner = self._frame_modes.get(frame[0]) if frame else None
            if owner is None:
                self.metrics.peer_protocol_errors_total += 1
            else:
                parts[owner].frames.append((peer, frame))
        return parts

    def _hold_during_startup(self, tick: Tick, out: Effects) -> None:
        """Queue client requests until this node is connected to all other members or the start-up wait times out.

        If a member is known to have a newer topology, the node also waits to receive that topology, because a keyspace
        may have been dropped in it. It also waits for the samples of its peers' clocks.
        """
        self._startup_deadline = min(self._startup_deadline, tick.now + _STARTUP_WAIT_SECONDS)
        self.starting = (
            tick.now < self._startup_deadline
            and (
                (self.topology.living & ~self.links.reachable() | self._readiness.peers_ahead()) != 0
                or (self.clock is not None and self.clock.awaits_samples)
            )
            and not (self.stopping or self.links.rejected_reason)
        )
        requests, scans = self._held_requests + tick.requests, self._held_scans + tick.scans
        if self.starting:
            self._held_deadlines |= {each: tick.now + each.options.deadline_ms / 1000 for each in tick.requests}
            self._held_requests, self._held_scans, tick.requests, tick.scans = requests, scans, [], []
            out.wake(self._startup_deadline)
        else:
            requests = self._reject_expired(requests, tick.now, out)
            self._held_requests, self._held_scans, tick.requests, tick.scans = [], [], requests, scans

    def _reject_expired(self, requests: list[RequestColumns], now: float, out: Effects) -> list[RequestColumns]:
        """Reject the requests whose deadline passed during start-up, and return the others.

        The client has stopped waiting for such a write, which could otherwise replace a later one.
        """
        deadlines, self._held_deadlines = self._held_deadlines, {}
        error = RequestTimeout("the deadline passed while the node was starting", details={"cause": "deadline"})
        kept: list[RequestColumns] = []
        for columns in requests:
            if now < deadlines.get(columns, inf):
                kept.append(columns)
            else:
                _reject_columns(columns, error, out)
        return kept

    def _reject_requests(self, tick: Tick, out: Effects) -> None:
        reason = "the node is stopping" if self.stopping else "the node is leaving the cluster"
        error = ShuttingDown(f"{self.links.rejected_reason or reason}; try another node")
        for columns in tick.requests:
            _reject_columns(columns, error, out)
        for scan in tick.scans:
            out.fail(scan.call, error)
        tick.requests, tick.scans = [], []

    def _reject_unsupported(self, tick: Tick, out: Effects) -> None:
        supported: list[RequestColumns] = []
        for columns in tick.requests:
            used = (name for name in self._unsupported if name == columns.kind or getattr(columns.options, name, None))
            if name := next(used, None):
                _reject_columns(columns, Unsupported(self._unsupported[name]), out)
            else:
                supported.append(columns)
        tick.requests = supported

    def _handle_node_request(self, request: NodeRequest, tick: Tick, out: Effects) -> None:
        call = request.call
        if call.op in link_rules.OPERATIONS:
            out.fault_requests.append(request)
            return
        try:
            if call.op in MEMBER_OPERATIONS and self._membership is not None:
                self._membership.request_change(call, request.fields, tick.now)
                out.wake(tick.now)
                return
            if call.op == WATCH and "member" in request.fields:
                if self._relay is None:
                    raise Unsupported("a mode uses the frame kinds of the watch relay; change that mode's frame_kinds")
                self._relay.forward(request, tick.now, out)
                return
            if call.op == WATCH and self._watches is not None:
                tick.scans += self._watches.handle(request, self.lacks_data(), tick.now, out)
                return
            if call.op in BACKUP_OPERATIONS:
                self._handle_backup_request(request, tick, out)
                return
            call.fields = self._node_reply_fields(call.op, request.fields, tick)
        except ClientError as error:
            out.fail(call, error)
            return
        out.reply(call)

    def _handle_backup_request(self, request: NodeRequest, tick: Tick, out: Effects) -> None:
        if reason := self._unsupported.get(request.call.op):
            raise Unsupported(reason)
        if self.stopping or self._is_closed or self.links.rejected_reason:
            raise ShuttingDown("the node is stopping, or is not an accepted member; try another node")
        if self.starting or tick.topology_changed or tick.is_rebuilding:
            # The modes have not processed this tick yet, so their view of the replicas is out of date.
            raise StaleEpoch("the node is starting, or its topology is changing; try again")
        self._exports.handle(request, tick, out)

    def _node_reply_fields(self, op: str, fields: Mapping[str, object], tick: Tick) -> dict[str, object]:
        if op == "hello":
            if fields.get("v") != PROTOCOL_VERSION:
                raise BadRequest(f"this node speaks protocol version {PROTOCOL_VERSION}; send v: {PROTOCOL_VERSION}")
            return self._hello()
        if op == "topology":
            found = self.topology.document(
                self.links.states(tick.now),
                self.gossip.verdicts(self.topology),
                self.identity.node_ids(),
                self.identity.client_domain,
            )
            if shared := self._raft_groups():
                found["raft_groups"] = shared
            if placed := {name: each.placement for name, each in self.keyspaces.items() if each.placement != "keys"}:
                found["placements"] = placed
            # A mode that does not inherit from the ``Mode`` protocol may lack this method.
            leaders = [mode.leaders() for mode in self.modes.values() if hasattr(mode, "leaders")]
            if any(leaders):
                led = {partition: leader for each in leaders for partition, leader in each.items()}
                found["leaders"] = [led.get(partition) for partition in range(self.topology.partitions)]
            return found
        if op == "stats":
            own_ms = tick.wall_ms if self.clock is None else self.clock.wall_ms
            return {"stats": self.stats() | {"wall_clock_s": own_ms // 1000}}
        if op in ("admin.flush", "admin.compact"):
            return {"stats": self._start_maintenance(op)}
        if op == "admin.repair":
            away = ~self.links.responsive(tick.now) & self._schedule_repair(fields.get("partition"), tick)
            return {"stats": self.stats(), "unreached": self.topology.names(away)}
        if op == "admin.digests":
            return {"digests": self._digests(str(fields.get("ks", DEFAULT_KEYSPACE)))}
        return {}

    def _raft_groups(self) -> dict[str, int]:
        """Return the number of Raft groups of each CP keyspace, if several partitions share a group."""
        groups = self.topology.raft_groups
        if groups >= self.topology.partitions:
            return {}
        return {name: groups for name, each in self.keyspaces.items() if self.capabilities[each.mode].uses_raft_groups}

    def _schedule_repair(self, partition: object, tick: Tick) -> int:
        """Schedule anti-entropy for ``partition``, and return a bit mask of the nodes involved.

        If ``partition`` is None, anti-entropy is scheduled for all partitions.
        """
        if partition is None:
            tick.jobs.append(REPAIR_NOW)
            return self.topology.living
        if type(partition) is not int or not 0 <= partition < self.topology.partitions:
            raise BadRequest(f"partition must be an integer from 0 to {self.topology.partitions - 1}")
        tick.repairs.append(partition)
        owners = self.topology.owners[partition]
        return mask_of(owners) if self.identity.me in owners else 0

    def _start_maintenance(self, op: str) -> dict[str, int]:
        """Start a flush or a compaction, and return the engine's statistics from before it started."""
        before = self._engine_stats()
        if op == "admin.flush":
            self.engine.flush()
        else:
            self.engine.compact()
        return before

    def _engine_stats(self) -> dict[str, int]:
        return {f"engine_{name}": value for name, value in self.engine.stats().items()}

    def _digests(self, name: str) -> dict[str, str]:
        keyspace = self.keyspaces.get(name)
        if keyspace is None:
            raise UnknownKeyspace(f"no keyspace {name[:64]!r}; there are: {', '.join(self.keyspaces)}")
        if not self._serves_digests:
            raise Unsupported("reading all replicas is only allowed in test clusters; set [faults] enabled = true")
        try:
            found = replica_digests(
                self.engine, self.topology, self.identity.me, keyspace, self.capabilities[keyspace.mode]
            )
        except CorruptionError as error:
            raise Corrupt(str(error)) from error
        return {str(partition): digest for partition, digest in found.items()}

    def _hello(self) -> dict[str, object]:
        limits, copies = self.limits, len(self.topology.owners[0])
        keyspaces = [keyspace.with_copies(copies) for keyspace in self.keyspaces.values()]
        return {
            "v": PROTOCOL_VERSION,
            "node": self.identity.name,
            "node_id": self.identity.node_ids().get(self.identity.name),
            "cluster": self.identity.cluster,
            "version": self.identity.version,
            "epoch": self.topology.epoch,
            "keyspaces": {
                keyspace.name: {
                    "mode": keyspace.mode,
                    "n": copies,
                    "r": keyspace.r,
                    "w": keyspace.w,
                    "preset": keyspace.preset,
                    "availability": keyspace.availability,
                    "conflicts": keyspace.conflicts,
                    **gated_values(keyspace),
                    **({"generation": keyspace.generation} if keyspace.generation else {}),
                }
                for keyspace in keyspaces
            },
            "modes": {mode: self.capabilities[mode].as_map() for mode in self.modes},
            "limits": {
                "key_bytes": limits.key_bytes,
                "value_bytes": limits.value_bytes,
                "batch_keys": limits.batch_keys,
                "request_bytes": limits.request_bytes,
                "reply_bytes": limits.reply_bytes,
                "scan_keys": limits.scan_keys,
            },
        }


def _reject_columns(columns: RequestColumns, error: ClientError, out: Effects) -> None:
    for call, slot in zip(columns.calls, columns.slots, strict=True):
        if not call.refuse(slot, error):
            continue
        if call.is_divided:
            # Another part of the call may already have been executed, so the call must not fail as a whole.
            out.reply(call)
        else:
            out.fail(call, error)
