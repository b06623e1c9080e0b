"""Tracks the faults that destroy a replica, so that a run never destroys more than the cluster promises to survive."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.fault_injector import FaultInjector

_REPAIR_SECONDS = 6.0
"""Replicas that have been connected and healthy for this long have caught up with each other."""


class Losses:
    """The replicas that were destroyed and have not been rebuilt yet.

    A write that reached its quorum survives the loss of one replica at a time. In other cases, a fault may legitimately
    destroy a write. The attributes tell the checkers which operations they must therefore exempt.

    Attributes:
        weak_writes_after: An AP write without a quorum that started before this time may have lost its only replica.
        ap_writes_after: Any AP write that started before this time may have lost two replicas at once.
        ap_deletes_after: An AP delete that started before this time may have been undone by a restored backup or a
            truncated log.
        unaware: The nodes that have been rolled back and have not yet met a peer that knows it.
    """

    def __init__(self, world: World, injector: FaultInjector) -> None:
        self._world = world
        self._injector = injector
        # Maps the name of each node that has lost data to a function that returns True once the loss is repaired.
        self._pending: dict[str, Callable[[], bool]] = {}
        self._disturbed_at: dict[str, float] = {}
        # Maps each member to whether its latest /readyz result reported missing data. This is needed because a new
        # member of a Raft group may still lack data after rebalancing has finished.
        self._lacks_data: dict[str, bool] = {}
        # The nodes that have ever lost data, and the evidence of those that were rebuilt although they have not.
        self._has_lost: set[str] = set()
        self._false_alarms: dict[str, str] = {}
        self.unaware: set[str] = set()
        self.weak_writes_after = self.ap_writes_after = self.ap_deletes_after = -inf

    def poll(self) -> None:
        """Record which members are currently affected by a fault, and forget the losses that have been repaired."""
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

    def _record_power_failures_and_rebuilds(self) -> None:
        for name, process in self._world.processes.items():
            if process.config.storage.sync != "batch":
                self.ap_writes_after = max(self.ap_writes_after, process.lost_power_at)
                self.weak_writes_after = max(self.weak_writes_after, process.lost_power_at)
            if process.is_up and process.assembly.handshake.is_rebuilding:
                self.unaware.discard(name)
                if name not in self._has_lost:
                    self._false_alarms[name] = process.assembly.handshake.rollbacks.loss or "a peer asked for it"

    def verdict(self) -> Verdict:
        """Check that no node was rebuilt without a loss."""
        alarms = [f"{name} was rebuilt without a loss: {evidence}" for name, evidence in self._false_alarms.items()]
        return verdict_of("rebuilds", alarms, "only nodes that had lost data were rebuilt", len(self._world.processes))

    def is_pending(self, name: str) -> bool:
        """Return whether the node has lost data and has not been rebuilt yet."""
        return name in self._pending

    def can_lose(self, name: str) -> bool:
        """Return whether every partition and the topology would survive if the node lost its data."""
        document = self._world.topology.state
        if document.voters() == [document.named(name)] and not self._world.is_agreed():
            # In a cluster of two, one member decides topology changes alone. It may hold the only record of a change.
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
        self._has_lost.add(name)
        earlier = self._pending.get(name, lambda: True)
        self._pending[name] = lambda: earlier() and is_repaired()
        self.weak_writes_after = self._world.timeline.now

    def have_caught_up(self, since: float, *, without: str = "") -> bool:
        """Return whether all members, except ``without``, have had time after ``since`` to repair each other."""
        members = [name for name in self._world.members() if name != without]
        latest = max([since, *(self._disturbed_at.get(name, -inf) for name in members)])
        return self._world.timeline.now - latest >= _REPAIR_SECONDS

    def safe_after(self, *, is_weak: bool, removes: bool) -> float:
        """Return the last time at which a fault may legitimately have destroyed an acknowledged AP write.

        ``is_weak`` is True if the write required no quorum, and ``removes`` is True if it removes a value.
        """
        return max(
            self.ap_writes_after,
            self.weak_writes_after if is_weak else self.ap_writes_after,
            self.ap_deletes_after if removes else self.ap_writes_after,
        )
