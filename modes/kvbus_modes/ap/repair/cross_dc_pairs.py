"""Chooses which pairs of replicas in different data centres reconcile, in order to limit WAN traffic.

If a data centre missed a write during an outage, the write is sent over the WAN to only one owner there. That owner
passes the write on as a hint for the others. After that, few differences between the data centres remain.

After a reconnect, replicas in different data centres are compared immediately, but their differences are repaired
later:

- One owner from each data centre reconciles a partition in the first anti-entropy round in which neither owner is
  still receiving hints. An earlier repair would send the hinted records twice. This *catch-up* runs as a transfer.
- In the fifth round, and in every sixth round after it, all owners reconcile.
"""

from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex, NodeMask

_ALL, _EVERY = 5, 6
_QUIET_SECONDS = 4.0
"""The replay of hints is assumed to have ended when no records have arrived for this long."""


class CrossDcPairs:
    """Counts the anti-entropy rounds since each remote peer reconnected, and decides which pairs reconcile."""

    def __init__(self, me: NodeIndex, topology: Topology) -> None:
        self._me, self._topology = me, topology
        self._rounds: dict[NodeIndex, int] = {}
        # The remote peers with which this node has not finished the catch-up since they reconnected.
        self.catching_up: NodeMask = 0
        # True from a reconnect until the first pause in the incoming records.
        self.expects_hints = False
        self._received_frames, self._received_at = 0, 0.0

    def is_remote(self, peer: NodeIndex) -> bool:
        """Return whether ``peer`` is in another data centre."""
        members = self._topology.members
        return members[peer].dc != members[self._me].dc

    def reconnected(self, peer: NodeIndex, now: float) -> None:
        """Reset the round count of ``peer``."""
        self._rounds[peer] = 0
        if self.is_remote(peer):
            self.catching_up |= 1 << peer
            self.expects_hints, self._received_at = True, now

    def observe_hints(self, received_frames: int, now: float) -> None:
        """Update ``expects_hints`` from the number of frames that this node has received so far."""
        if received_frames != self._received_frames:
            self._received_frames, self._received_at = received_frames, now
        elif now >= self._received_at + _QUIET_SECONDS:
            self.expects_hints = False

    def begin_round(self, peer: NodeIndex) -> None:
        """Count an anti-entropy round."""
        self._rounds[peer] = self._rounds.get(peer, 0) + 1

    def should_skip(self, peer: NodeIndex, partition: int, reachable: NodeMask, *, is_catch_up: bool) -> bool:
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
        if not is_catch_up:
            return True
        available = reachable | 1 << self._me
        return [next((node for node in side if available >> node & 1), None) for side in sides] != [self._me, peer]
