"""Readiness: what a node has learned from its peers about its own topology, data directory and address.

A node with an emptied or restored data directory starts with an old topology document, or with none. Such a node must
be *rebuilt*: it copies its data from the other replicas. The old document may list only some of the keyspaces and
partitions that the node held. The rebuild therefore ends only when the node knows that its document is current and
every mode has rebuilt its replicas under that document.

A node that restarts at a new address can connect to its peers before they can connect to it. Each node sends only over
its own connections, so the restarted node is of no use to a quorum until its peers have connected back.
"""

from __future__ import annotations

from math import inf

from kvbus.core.links import Links
from kvbus.core.quorum import majority, mask_of
from kvbus.core.tick import Tick
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex

_REACH_SECONDS = 60.0
"""How long a node waits for all peers to connect to it. Afterwards, one connected peer is enough.

Kubernetes caches DNS records for up to 30 s.
"""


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
        # True until all modes have been rebuilt. The data directory stores this flag, so a rebuild resumes after a
        # crash.
        self.is_rebuilding = is_rebuilding
        # A bit mask of the peers that have accepted this process in a handshake.
        self._accepted_by = 0
        # The topology epoch (version number) that each peer had when it last accepted this process.
        self._epochs: dict[NodeIndex, int] = {}
        # A bit mask of the peers that have connected to this process.
        self._reached_by = 0
        self._reach_deadline = inf
        # True once the peers have shown that this node's address works. If a peer cannot connect after that, the
        # problem is assumed to be the peer's, and this node stays ready.
        self.is_address_confirmed = False

    def record_handshakes(self, tick: Tick) -> None:
        """Record the handshakes in ``tick``, the input of one step of the node."""
        for peer, is_up in tick.links:
            self._accepted_by |= is_up << peer
        self._epochs.update(tick.peer_epochs)
        self._reached_by |= mask_of(tick.reached_by)

    def confirm_address(self, now: float) -> None:
        """Set ``is_address_confirmed`` if the peers have reached this node; call it after the node has started."""
        self._reach_deadline = min(self._reach_deadline, now + _REACH_SECONDS)
        is_reached = self._reached_by != 0 and (not self.not_reached_by() or now >= self._reach_deadline)
        self.is_address_confirmed = is_reached or not self._others()

    def not_reached_by(self) -> int:
        """Return a bit mask of the peers that this node can reach but that have not connected back yet."""
        return 0 if self.is_address_confirmed else self._others() & self._links.reachable() & ~self._reached_by

    def has_current_topology(self) -> bool:
        """Return whether this node can assume that no newer topology document exists.

        A node with an intact data directory assumes that its document is current unless a connected peer has a newer
        document. Members that are down therefore do not make such a node unready.
        """
        others, ahead = self._others(), self.peers_ahead()
        if self.is_rebuilding:
            return not ahead and self._has_heard_every_majority(others)
        if self._is_copy and others and not self._accepted_by:
            # The copy may be outdated. Only a peer knows whether this node has run since the copy was made.
            return False
        return not ahead & self._links.reachable()

    def peers_ahead(self) -> int:
        """Return a bit mask of the peers whose handshake showed a newer topology than this node has."""
        return self._others() & mask_of([peer for peer, epoch in self._epochs.items() if epoch > self._topology.epoch])

    def _others(self) -> int:
        return self._topology.living & ~(1 << self._links.me)

    def _has_heard_every_majority(self, others: int) -> bool:
        """Return whether enough peers have accepted this node that it cannot have missed a newer document.

        Every majority of the voters must include one of those peers. This node does not count, because it may have
        forgotten a document that it voted for.
        """
        voters = mask_of(self._topology.state.voters())
        return not others & ~self._accepted_by or (voters & ~self._accepted_by).bit_count() < majority(voters)
