"""Which of their differences copies in several data centres level themselves: few, so that little goes a long way.

While a data centre was away, one of its owners gets each write over the long link. When near copies have told each
other, far ones hardly differ any more. So after a return far copies are compared at once, but what differs waits for
the fourth repair turn. Then of each data centre one owner of a partition levels it with the other one's. In the fifth
turn all owners do, as in every sixth from then on.
"""

from __future__ import annotations

from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex

_IN_PAIRS, _ALL, _EVERY = 4, 5, 6


class FarCopies:
    """Counts a far peer's repair turns since it came back."""

    def __init__(self, me: NodeIndex, topology: Topology) -> None:
        self._me, self._topology = me, topology
        self._turns: dict[NodeIndex, int] = {}

    def is_far(self, peer: NodeIndex) -> bool:
        """Say whether ``peer`` lies in another data centre."""
        members = self._topology.members
        return members[peer].dc != members[self._me].dc

    def came_back(self, peer: NodeIndex) -> None:
        """Begin to count anew."""
        self._turns[peer] = 0

    def begin_turn(self, peer: NodeIndex) -> None:
        """Count a repair turn."""
        self._turns[peer] = self._turns.get(peer, 0) + 1

    def is_left_to_others(self, peer: NodeIndex, partition: int, reachable: int) -> bool:
        """Say whether this node and ``peer`` leave a difference between them as it is; ``reachable`` are bits."""
        turn = self._turns.get(peer, 0)
        if not self.is_far(peer) or turn % _EVERY == _ALL:
            return False
        members = self._topology.members
        sides = [
            [node for node in self._topology.owners[partition] if members[node].dc == members[end].dc]
            for end in (self._me, peer)
        ]
        if sides == [[self._me], [peer]]:
            # There are no others.
            return False
        if turn != _IN_PAIRS:
            return True
        there = reachable | 1 << self._me
        return [next((node for node in side if there >> node & 1), None) for side in sides] != [self._me, peer]
