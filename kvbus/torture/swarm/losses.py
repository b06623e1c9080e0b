"""Tracks the faults that destroy a replica, so that a run never destroys more than the cluster promises to survive."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from kvbus.core.quorum import mask_of
from kvbus.core.types import NodeIndex
from kvbus.ports.engine import SyncingEngine
from kvbus.sim.process import Process
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.fault_injector import FaultInjector

_REPAIR_SECONDS = 6.0
"""Replicas that have been connected and healthy for this long have caught up with each other."""


@dataclass(slots=True)
class _SyncTracker:
    """How far back a power failure can take one node.

    Attributes:
        synced_at: The node has synced everything that it had written by this time.
        lsn: The LSN that the node had reached at the time ``written_at``.
        cut_at: The last power failure that has been recorded.
    """

    synced_at: float = 0.0
    lsn: int = 0
    written_at: float = 0.0
    cut_at: float = -inf

    def update(self, process: Process, now: float) -> None:
        engine = process.engine
        if isinstance(engine, SyncingEngine) and engine.synced_lsn >= min(self.lsn, engine.applied_lsn):
            self.synced_at, self.lsn, self.written_at = self.written_at, engine.applied_lsn, now


class Losses:
    """The replicas that were destroyed and have not been rebuilt yet.

    A write that reached its quorum survives the loss of one replica at a time. In other cases, a fault may legitimately
    destroy a write. The attributes tell the checkers which operations they must therefore exempt.

    Attributes:
        weak_writes_after: An AP write without a quorum that started before this time may have lost its only replica.
        ap_writes_after: Any AP write that started before this time may have lost two replicas at once.
        ap_deletes_after: An AP delete that started before this time may have been undone by a truncated log, or by
            a rollback after which the node could not tell its stale records from others.
        typed_removals_after: The same for a typed keyspace, where a write on an unaware node keeps the stale state.
        power_cut_at: The last power failure of a node that acknowledges writes before it syncs them. A quorum read may
            miss an earlier AP write until the node has been repaired.
        unaware: The nodes that have been rolled back and have not yet met a peer that knows it.
        must_meet: The unaware nodes that could form a majority with a peer that does not know it either.
        displaced: The running members whose clones a peer has accepted.
    """

    def __init__(self, world: World, injector: FaultInjector, *, has_wrong_clocks: bool = False) -> None:
        self._has_wrong_clocks = has_wrong_clocks
        self._world = world
        self._injector = injector
        # Maps the name of each node that has lost data to a function that returns True once the loss is repaired.
        self._pending: dict[str, Callable[[], bool]] = {}
        self._disturbed_at: dict[str, float] = {}
        # Maps each member to whether its latest /readyz result reported missing data. This is needed because a new
        # member of a Raft group may still lack data after rebalancing has finished.
        self._lacks_data: dict[str, bool] = {}
        # Maps each member that may be rebuilt once to the incarnation in which it lost data.
        self._lost_in: dict[NodeIndex, int] = {}
        # The evidence of the nodes that were rebuilt although they have lost nothing.
        self._false_alarms: dict[str, str] = {}
        # Maps each node that no peer has welcomed yet to the incarnations of all nodes when it was first seen so.
        self._before_welcome: dict[Process, dict[Process, int]] = {}
        self.unaware: set[str] = set()
        self.must_meet: set[str] = set()
        self.displaced: dict[str, None] = {}
        # Maps the nodes that run on an old image, and have not been rebuilt yet, to the time of their rollback.
        self._rolled_back_at: dict[str, float] = {}
        # Maps the nodes that may still lack the writes that a power failure has undone to the time of that failure.
        self._unrepaired_cuts: dict[str, float] = {}
        self._syncs: defaultdict[Process, _SyncTracker] = defaultdict(_SyncTracker)
        self.weak_writes_after = self.ap_writes_after = self.ap_deletes_after = -inf
        self.typed_removals_after = self.power_cut_at = -inf

    def poll(self) -> None:
        """Record which members are currently affected by a fault, and forget the losses that have been repaired."""
        self.record_restarts_before_welcome()
        self._record_power_failures_and_rebuilds()
        for name in self._world.members():
            process = self._world.processes.get(name)
            if self._injector.is_undisturbed(name):
                # The node is ready, which implies that it lacks no data.
                self._lacks_data[name] = False
                continue
            self._disturbed_at[name] = self._world.timeline.now
            if process is not None and process.is_up and not process.node.starting:
                # A witness cannot send a snapshot, so a replica that is behind may depend on a single other replica.
                is_behind = bool(process.node.topology.witnesses) and process.node.is_catching_up()
                self._lacks_data[name] = process.node.lacks_data() or is_behind
        self._pending = {name: is_repaired for name, is_repaired in self._pending.items() if not is_repaired()}
        self.unaware.intersection_update(self._pending, self._world.members())
        self.must_meet &= self.unaware
        self._record_doubts()

    def _record_doubts(self) -> None:
        """Exempt the deletes that a rolled-back node may undo. It keeps its records if another owner is in doubt."""
        world = self._world
        self._rolled_back_at = {name: at for name, at in self._rolled_back_at.items() if name in self._pending}
        for name, at in self._rolled_back_at.items():
            others = [each for other, each in world.processes.items() if other != name and each.is_up]
            has_gone_owner = any(mask_of(row) & ~world.topology.member_mask for row in world.topology.owners)
            if (
                world.is_rebalancing()
                or has_gone_owner
                or any(each.assembly.handshake.is_rebuilding for each in others)
            ):
                self.ap_deletes_after = max(self.ap_deletes_after, at)
            process = world.processes[name]
            if process.is_up and not (process.node.starting or process.assembly.handshake.rollbacks.loss):
                self.typed_removals_after = max(self.typed_removals_after, at)

    def _record_power_cut(self, name: str, process: Process, tracker: _SyncTracker) -> None:
        """Record that a node has lost writes that it had acknowledged. That is the loss of one replica."""
        cut_at = tracker.cut_at = process.lost_power_at
        self.power_cut_at, self.weak_writes_after = max(self.power_cut_at, cut_at), max(self.weak_writes_after, cut_at)
        if not self.can_lose(name) or self._unrepaired_cuts.keys() - {name}:
            self.ap_writes_after = max(self.ap_writes_after, cut_at)
        if cut_at - tracker.synced_at >= process.config.tombstone_grace_seconds:
            self.ap_deletes_after = max(self.ap_deletes_after, cut_at)
        self._unrepaired_cuts[name] = cut_at

    def record_restarts_before_welcome(self) -> None:
        """Allow one rebuild of a new node if a peer requests it after both have restarted before its first welcome.

        The peer has forgotten that the new node could not respond, so it must assume a restored image. Also call this
        when a node joins, because the node may restart before the next poll.
        """
        running = [each for each in self._world.processes.values() if each.is_up]
        incarnations = {each: each.directory.identity.incarnation for each in running}
        for process in running:
            if not process.directory.identity.joined:
                self._before_welcome.setdefault(process, incarnations)
            elif before := self._before_welcome.pop(process, None):
                restarted = [each for each in running if incarnations[each] != before.get(each)]
                hello = process.assembly.handshake.local_hello
                if process in restarted and any(each.assembly.handshake.needs_rebuild(hello) for each in restarted):
                    self._lost_in.setdefault(process.index, before[process])

    def record_failing_disk(self, name: str) -> None:
        """Allow one rebuild of a new node whose disk fails before it has stored its first welcome.

        The node uses its links although that write is lost, so its next start looks like one from an earlier image.
        """
        process = self._world.processes[name]
        if process.is_up and not process.directory.identity.joined:
            self.allow_rebuild(name)

    def _record_power_failures_and_rebuilds(self) -> None:
        self._unrepaired_cuts = {name: at for name, at in self._unrepaired_cuts.items() if not self.have_caught_up(at)}
        for name, process in self._world.processes.items():
            if process.config.storage.sync != "batch":
                tracker = self._syncs[process]
                if process.lost_power_at > tracker.cut_at:
                    self._record_power_cut(name, process, tracker)
                if process.is_up:
                    tracker.update(process, self._world.timeline.now)
            if not process.is_up:
                continue
            handshake = process.assembly.handshake
            if handshake.is_rebuilding:
                self.unaware.discard(name)
                if process.index not in self._lost_in:
                    self._false_alarms[name] = handshake.rollbacks.loss or "a peer asked for it"
            elif handshake.rebuilt_in > self._lost_in.get(process.index, inf) and name not in self._pending:
                del self._lost_in[process.index]

    def verdict(self) -> Verdict:
        """Check that no node was rebuilt without a loss, or displaced by a clone."""
        alarms = [f"{name} was rebuilt without a loss: {evidence}" for name, evidence in self._false_alarms.items()]
        alarms += [f"a clone of {name} was accepted while all links to the member were up" for name in self.displaced]
        return verdict_of("rebuilds", alarms, "only nodes that had lost data were rebuilt", len(self._world.processes))

    def is_pending(self, name: str) -> bool:
        """Return whether the node has lost data and has not been rebuilt yet."""
        return name in self._pending

    def can_lose(self, name: str) -> bool:
        """Return whether every partition and the topology would survive if the node lost its data."""
        document = self._world.topology.state
        if document.voters() == [document.named(name)] and not self._world.is_agreed():
            # A sole voter may hold the only record of a join, a force-removal or a change that it has not confirmed.
            return False
        for partition, owners in enumerate(document.owners):
            move = document.moves.get(partition)
            complete = sum(not document.entries[owner].is_gone for owner in owners)
            if complete - (move is not None and move.source is None) < 2:
                return False
        others = [other for other in self._world.members() if other != name]
        return not any(other != name for other in self._pending) and not any(map(self._lacks_data.get, others))

    def add(self, name: str, is_repaired: Callable[[], bool]) -> None:
        """Record that the node has lost data. The loss stays pending until ``is_repaired`` returns True."""
        self.allow_rebuild(name)
        self.reserve(name, is_repaired)
        self.weak_writes_after = self._world.timeline.now
        cuts = [at for other, at in self._unrepaired_cuts.items() if other != name]
        self.ap_writes_after = max([self.ap_writes_after, *cuts])

    def reserve(self, name: str, is_over: Callable[[], bool]) -> None:
        """Postpone the losses of other nodes until ``is_over`` returns True."""
        earlier = self._pending.get(name, lambda: True)
        self._pending[name] = lambda: earlier() and is_over()

    def allow_rebuild(self, name: str) -> None:
        """Record that the node's next rebuild is no false alarm."""
        process = self._world.processes[name]
        self._lost_in[process.index] = process.directory.identity.incarnation

    def record_rollback(self, name: str, *, had_met_all_members: bool) -> None:
        """Record that a node with a pending loss starts from an image. It dates the image by its clock.

        ``had_met_all_members`` says whether the node had done so between its last start and the image. If not, the
        node depends on the first member that notices the rollback, which must have seen it recently.
        """
        self._rolled_back_at[name] = self._world.timeline.now
        if self._has_wrong_clocks or not (had_met_all_members or self.have_caught_up(-inf, without=name)):
            self.ap_deletes_after = self._world.timeline.now

    def have_caught_up(self, since: float, *, without: str = "") -> bool:
        """Return whether all members, except ``without``, have had time after ``since`` to repair each other."""
        members = [name for name in self._world.members() if name != without]
        latest = max([since, *(self._disturbed_at.get(name, -inf) for name in members)])
        return self._world.timeline.now - latest >= _REPAIR_SECONDS

    def safe_after(self, *, is_weak: bool, removes: bool, is_final: bool = False) -> float:
        """Return the last time at which a fault may legitimately have destroyed an acknowledged AP write.

        ``is_weak`` is True if the write required no quorum, and ``removes`` is True if it removes a value.
        ``is_final`` is True if only the reads after the replicas have converged must see the write.
        """
        return max(
            self.ap_writes_after,
            self.ap_writes_after if is_final else self.power_cut_at,
            self.weak_writes_after if is_weak else self.ap_writes_after,
            self.ap_deletes_after if removes else self.ap_writes_after,
        )
