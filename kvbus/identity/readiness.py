"""Readiness: what a node has learned from its peers about its own topology, data directory and address.

A node with an emptied or restored data directory starts with an old topology document, or with none. Such a node must
be *rebuilt*: it copies its data from the other replicas. The old document may list only some of the keyspaces and
partitions that the node held. The rebuild therefore ends only when the node knows that its document is current and
every mode has rebuilt its replicas under that document.

A node that restarts at a new address can connect to its peers before they can connect to it. Each node sends only over
its own connections, so the restarted node is of no use to a quorum until its peers have connected back.
"""

from collections.abc import Callable
from math import inf

from kvbus.core.links import Links
from kvbus.core.quorum import majority, mask_of
from kvbus.core.tick import Tick
from kvbus.core.topology import Topology
from kvbus.core.topology.document import FIRST_EPOCH, Document
from kvbus.core.types import NodeIndex, NodeMask

_INBOUND_WAIT_SECONDS = 60.0
"""How long a node waits for all peers to connect to it. Afterwards, one connected peer is enough.

Kubernetes caches DNS records for up to 30 s.
"""
_DIVERGENCE_SECONDS = 5.0
"""How long a peer's report of its divergence holds. The peer repeats it in answer to a hello, every 2 s."""


class Readiness:
    """The evidence that handshakes with peers have provided since this process started.

    Args:
        topology: The node's topology, which is updated in place.
        links: The node's links.
        is_rebuilding: An earlier process began to rebuild the data directory and did not finish.
        is_copy: The data directory is a copy that no peer has accepted yet.
        lineage: Returns the node's lineage (see :mod:`kvbus.core.lineage`).
    """

    def __init__(
        self,
        topology: Topology,
        links: Links,
        *,
        is_rebuilding: bool = False,
        is_copy: bool = False,
        lineage: Callable[[], str] = str,
    ) -> None:
        self.lineage = lineage
        self._diverged_until: dict[int, float] = {}
        self._topology = topology
        self._links = links
        self._is_copy = is_copy
        # True until all modes have been rebuilt. The data directory stores this flag, so a rebuild resumes after a
        # crash.
        self.is_rebuilding = is_rebuilding
        # The peers that have accepted this process in a handshake.
        self._accepted_by: NodeMask = 0
        # The peers at whose addresses a node of another cluster was the last to answer.
        self._foreign_peers: NodeMask = 0
        # The topology epoch (version number) that each peer had when it last accepted this process.
        self._peer_epochs: dict[NodeIndex, int] = {}
        # The peers that have connected to this process.
        self._inbound_peers: NodeMask = 0
        self._inbound_deadline = inf
        # True once the peers have shown that this node's address works. If a peer cannot connect after that, the
        # problem is assumed to be the peer's, and this node stays ready.
        self.is_address_confirmed = False
        # The epoch of this process's previous topology, if the member has had no other data directory since, or else 0.
        self.same_directory_since = 0

    def record_document(self, document: Document, voter: str) -> None:
        """Record the document that is about to replace the node's topology. ``voter`` is the directory's voter id.

        An emptied or restored directory gets a new voter id, so an id that both documents register proves that the
        directory is the same. The first document registers no ids, and the second has the ids that its proposer heard.

        A disk image has the same voter id, and may predate votes in a mode that the document adds. The node can rule
        that out only if the document was decided after its peers accepted it.
        """
        previous = self._topology.state
        documents = [document] if document.epoch == FIRST_EPOCH + 1 else [previous, document]
        is_same = all(each.entries[self._links.me].voter == voter != "" for each in documents)
        was_current = not self._others() or (self._accepted_by != 0 and not self.peers_ahead())
        self.same_directory_since = previous.epoch if is_same and was_current and not self.is_rebuilding else 0

    def record_handshakes(self, tick: Tick) -> None:
        """Record the handshakes in ``tick``, the input of one step of the node."""
        self._foreign_peers = (self._foreign_peers | tick.foreign_peers) & ~self._links.reachable()
        for peer, is_up in tick.links:
            self._accepted_by |= is_up << peer
        self._peer_epochs.update(tick.peer_epochs)
        self._inbound_peers |= mask_of(tick.inbound_peers)
        if foreign := self._foreign_peers & self._others():
            self._check_cluster(foreign)

    def record_diverged_peers(self, tick: Tick) -> None:
        """Update the peers that stay apart from the cluster because their CP data has diverged."""
        reported = [peer for peer in range(tick.diverged_peers.bit_length()) if tick.diverged_peers >> peer & 1]
        self._diverged_until |= dict.fromkeys(reported, tick.now + _DIVERGENCE_SECONDS)
        for peer in tick.inbound_peers:
            self._diverged_until.pop(peer, None)
        recent = sum(1 << peer for peer, until in self._diverged_until.items() if tick.now < until)
        self._links.diverged_peers = recent & ~self._links.reachable()

    def is_adopting(self) -> bool:
        """Return whether the node has been adopted, and must not serve until its cluster has completed the adoption."""
        return self._topology.state.awaits_adoption(self.lineage())

    def unmet_members(self) -> NodeMask:
        """Return the members that have not accepted this process, or that have a newer topology."""
        return self._others() & ~self._accepted_by | self.peers_ahead()

    def adoption_wait(self) -> str:
        """Return what the adoption is waiting for, or an empty string if the node is not adopting or is refused."""
        if not self.is_adopting() or self._links.is_refused:
            return ""
        names = ", ".join(self._topology.names(self.unmet_members())) or "all members to meet each other"
        return (
            f"the adopted cluster is waiting for {names}; run kvbus adopt with the same token on every member and "
            "start it at the address that kvbus status shows. Start a member that has no snapshot with an empty data "
            "directory and [cluster] join, or remove it with kvbus leave NAME --lost --force"
        )

    def _check_cluster(self, foreign: NodeMask) -> None:
        """Stop serving if more peers belong to another cluster than to this node's own.

        One accepting peer is not enough, because several leftover data directories accept each other. A single foreign
        node never stops a node that has been accepted.
        """
        own = self._accepted_by & self._others() & ~foreign
        if not self._accepted_by or foreign.bit_count() > max(own.bit_count(), 1):
            names = ", ".join(self._topology.names(foreign))
            remedy = (
                "run kvbus adopt with the same token on all nodes of this copy, and check the member addresses"
                if self.is_adopting()
                else "if it is left over from an earlier cluster, start this node with an empty one; if those nodes "
                "have lost their data instead, keep it and see docs/operations/recovery.md"
            )
            self._links.record_misplacement(
                f"this node's data directory belongs to another cluster than {names}; {remedy}"
            )

    def confirm_address(self, now: float) -> None:
        """Set ``is_address_confirmed`` if the peers have reached this node; call it after the node has started."""
        self._inbound_deadline = min(self._inbound_deadline, now + _INBOUND_WAIT_SECONDS)
        is_reached = self._inbound_peers != 0 and (
            not self.peers_without_inbound_link() or now >= self._inbound_deadline
        )
        self.is_address_confirmed = is_reached or not self._others()

    def peers_without_inbound_link(self) -> NodeMask:
        """Return the peers that this node can reach but that have not connected back yet."""
        # A peer that cannot connect back cannot answer probes either, so it appears to hang.
        connected = self._links.connected()
        return 0 if self.is_address_confirmed else self._others() & connected & ~self._inbound_peers

    def has_current_topology(self) -> bool:
        """Return whether this node can assume that no newer topology document exists.

        A node with an intact data directory assumes that its document is current unless a connected peer has a newer
        document. Members that are down therefore do not make such a node unready.
        """
        others, ahead = self._others(), self.peers_ahead()
        if self.is_rebuilding:
            return not ahead and self._is_accepted_by_every_majority(others & ~self._links.diverged_peers)
        if self._is_copy and others and not self._accepted_by:
            # The copy may be outdated. Only a peer knows whether this node has run since the copy was made.
            return False
        return not ahead & self._links.reachable()

    def peers_ahead(self) -> NodeMask:
        """Return the peers whose handshake showed a newer topology than this node has."""
        return self._others() & mask_of(
            [peer for peer, epoch in self._peer_epochs.items() if epoch > self._topology.epoch]
        )

    def _others(self) -> NodeMask:
        return self._topology.member_mask & ~(1 << self._links.me)

    def _is_accepted_by_every_majority(self, others: NodeMask) -> bool:
        """Return whether enough peers have accepted this node that it cannot have missed a newer document.

        Every majority of the voters must include one of those peers. This node does not count, because it may have
        forgotten a document that it voted for.
        """
        voters = mask_of(self._topology.state.voters())
        return not others & ~self._accepted_by or (voters & ~self._accepted_by).bit_count() < majority(voters)
