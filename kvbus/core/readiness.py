"""Readiness: what a node has learned from its peers about its own topology and data directory.

A node with an emptied or restored data directory starts with an old topology document, or with none. The keyspaces and
partitions in that document may be only a part of what the node held. The rebuild therefore ends only when the node
knows that its document is current and every mode has rebuilt its replicas under that document.
"""

from __future__ import annotations

from kvbus.core.links import Links
from kvbus.core.quorum import majority, mask_of
from kvbus.core.tick import Tick
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex


class Readiness:
    """The evidence that handshakes with peers have provided since this process started.

    Args:
        topology: The node's topology, which is updated in place.
        links: The node's links.
        is_rebuilding: An earlier process began to rebuild the data directory and did not finish.
        is_copy: The data directory is a copy that no peer has accepted yet.
    """

    def __init__(self, topology: Topology, links: Links, *, is_rebuilding: bool = False, is_copy: bool = False) -> None:
        self._topology = topology
        self._links = links
        self._is_copy = is_copy
        # True until all modes have been rebuilt. The data directory records it, so a rebuild resumes after a crash.
        self.is_rebuilding = is_rebuilding
        # The peers that have accepted this process, as bits.
        self._accepted_by = 0
        # The topology epoch that each peer had when it last accepted this process.
        self._epochs: dict[NodeIndex, int] = {}

    def take(self, tick: Tick) -> None:
        """Record the handshakes of a tick.

        Peers repeat ``is_filling`` on every new link. It is removed from all ticks but the first, because a repeated
        one would make the modes discard their progress.
        """
        for peer, is_up in tick.links:
            self._accepted_by |= is_up << peer
        self._epochs.update(tick.peer_epochs)
        if tick.is_filling:
            tick.is_filling, self.is_rebuilding = not self.is_rebuilding, True

    def has_current_topology(self) -> bool:
        """Return whether this node can assume that no newer topology document exists.

        A node with an intact data directory assumes so unless a connected peer has a newer document. Members that are
        down therefore do not make it unready.
        """
        others = self._topology.living & ~(1 << self._links.me)
        ahead = others & mask_of([peer for peer, epoch in self._epochs.items() if epoch > self._topology.epoch])
        if self.is_rebuilding:
            return not ahead and self._has_heard_every_majority(others)
        if self._is_copy and others and not self._accepted_by:
            # Only a peer can tell whether the node has run since the copy was made.
            return False
        return not ahead & self._links.reachable()

    def _has_heard_every_majority(self, others: int) -> bool:
        """Return whether every majority that could have decided a newer document includes a peer that has answered.

        This node does not count, because it may have forgotten a document that it voted for.
        """
        voters = mask_of(self._topology.state.voters())
        return not others & ~self._accepted_by or (voters & ~self._accepted_by).bit_count() < majority(voters)
