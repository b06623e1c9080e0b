"""Tracks the faults that destroy a replica, so that a run never destroys more than the cluster promises to survive."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from kvbus.sim.world import World
from kvbus.torture.fault_injector import FaultInjector

_REPAIR_SECONDS = 6.0
"""Replicas that have been connected and healthy for this long have caught up with each other."""


class Losses:
    """The replicas that were destroyed and have not been rebuilt yet.

    Every write at quorum survives the loss of one replica at a time. Three timestamps limit the checks:

    Attributes:
        weak_writes_after: AP writes below quorum that started earlier may have had their only replica destroyed.
        ap_writes_after: AP writes that started earlier may have lost two replicas at once.
        ap_deletes_after: AP deletes that started earlier may be undone by a restored backup or a lost log tail.
    """

    def __init__(self, world: World, trouble: FaultInjector) -> None:
        self._world = world
        self._injector = trouble
        # By node name: a function that reports whether the cluster has recovered from the loss.
        self._pending: dict[str, Callable[[], bool]] = {}
        self._disturbed_at: dict[str, float] = {}
        # Each member's latest /readyz result. A new Raft member may still lack data when its move has ended.
        self._lacks_data: dict[str, bool] = {}
        self.weak_writes_after = self.ap_writes_after = self.ap_deletes_after = -inf

    def poll(self) -> None:
        """Record which members are disturbed now, and forget the losses that have been repaired."""
        for name in self._world.members():
            process = self._world.processes.get(name)
            if process is not None and process.is_up and not process.node.starting:
                self._lacks_data[name] = process.node.lacks_data()
            if not self._injector.is_undisturbed(name):
                self._disturbed_at[name] = self._world.timeline.now
        self._pending = {name: is_repaired for name, is_repaired in self._pending.items() if not is_repaired()}

    def is_pending(self, name: str) -> bool:
        """Return whether the node has lost data that have not been rebuilt yet."""
        return name in self._pending

    def can_lose(self, name: str) -> bool:
        """Return whether every partition and the topology would survive if the node lost its data."""
        document = self._world.topology.state
        if document.voters() == [document.named(name)] and not self._world.is_agreed():
            # In a cluster of two, one member decides topology changes alone and may have their only record.
            return False
        for partition, owners in enumerate(document.owners):
            move = document.moves.get(partition)
            complete = sum(not document.entries[owner].is_gone for owner in owners)
            if complete - (move is not None and move.source is None) < 2:
                return False
        others = [other for other in self._world.members() if other != name]
        return not any(other != name for other in self._pending) and not any(map(self._lacks_data.get, others))

    def add(self, name: str, is_repaired: Callable[[], bool]) -> None:
        """Record that the node has lost data, until ``is_repaired`` returns True."""
        earlier = self._pending.get(name, lambda: True)
        self._pending[name] = lambda: earlier() and is_repaired()
        self.weak_writes_after = self._world.timeline.now

    def have_caught_up(self, since: float, *, without: str = "") -> bool:
        """Return whether all members, except ``without``, have had time after ``since`` to repair each other."""
        members = [name for name in self._world.members() if name != without]
        latest = max([since, *(self._disturbed_at.get(name, -inf) for name in members)])
        return self._world.timeline.now - latest >= _REPAIR_SECONDS
