"""Chooses which pairs of replicas in different data centres reconcile, in order to limit WAN traffic.

If a data centre missed a write during an outage, the write is sent over the WAN to only one owner there. That owner
passes the write on through local anti-entropy. After that, few differences between the data centres remain.

After a reconnect, replicas in different data centres are compared immediately, but their differences are repaired
later:

- In the fourth anti-entropy round, one owner from each data centre reconciles a partition.
- In the fifth round, and in every sixth round after it, all owners reconcile.
"""

from __future__ import annotations

from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex, NodeMask

_IN_PAIRS, _ALL, _EVERY = 4, 5, 6


class CrossDcPairs:
    """Counts the anti-entropy rounds since each remote peer reconnected, and decides which pairs reconcile."""

    def __init__(self, me: NodeIndex, topology: Topology) -> None:
        self._me, self._topology = me, topology
        self._rounds: dict[NodeIndex, int] = {}

    def is_remote(self, peer: NodeIndex) -> bool:
        """Return whether ``peer`` is in another data centre."""
        members = self._topology.members
        return members[peer].dc != members[self._me].dc

    def reconnected(self, peer: NodeIndex) -> None:
        """Reset the round count of ``peer``."""
        self._rounds[peer] = 0

    def begin_round(self, peer: NodeIndex) -> None:
        """Count an anti-entropy round."""
        self._rounds[peer] = self._rounds.get(peer, 0) + 1

    def should_skip(self, peer: NodeIndex, partition: int, reachable: NodeMask) -> bool:
        """Return whether this node and ``peer`` skip the partition in this round."""
        round_number = self._rounds.get(peer, 0)
        if not self.is_remote(peer) or round_number % _EVERY == _ALL:
            return False
        members = self._topology.members
        sides = [
            [node for node in self._topology.owners[partition] if members[node].dc == members[end].dc]
            for end in (self._me, peer)
        ]
        if sides == [[self._me], [peer]]:
            # Neither data centre has another owner.
            return False
        if round_number != _IN_PAIRS:
            return True
        available = reachable | 1 << self._me
        return [next((node for node in side if available >> node & 1), None) for side in sides] != [self._me, peer]
