"""Whether the other members have accepted this node, which decides whether it may serve clients."""

from math import inf

from kvbus.core.types import NodeIndex, NodeMask
from kvbus.errors import ClientError, ShuttingDown, UnknownKeyspace

_CLAIM_SECONDS = 10.0
"""How long another cluster's claim on this node holds. Its members repeat their hellos every 2 s."""
_UNACCEPTED = "no other member has accepted this node: "
OUTDATED_COPY = (
    "its data directory is a copy that may be outdated; start another member, even with an empty data directory"
)


class Acceptance:
    """The outcomes of one node's handshakes since it started."""

    def __init__(self, me: NodeIndex) -> None:
        self.me = me
        # The reason why this node rejects all clients, or empty while it serves them. The reason is set in two cases:
        # the node has left the cluster, or peers have rejected the node and no peer has accepted it since it started.
        self.rejected_reason = ""
        # True while that reason results from a handshake, and not only from a new or copied data directory.
        self.is_refused = False
        # True if this node stays apart from all peers, to preserve committed writes that they have lost.
        self.is_diverged = False
        # The peers that stay apart for that reason. No rebuild waits for them.
        self.diverged_peers: NodeMask = 0
        # The peers that have accepted this node since it started.
        self._accepted_by: NodeMask = 0
        self._has_left = False
        # The time until which the node rejects clients for another cluster's claim. It is infinite without a claim.
        self.claimed_until = inf
        # True once another member has reported that this node is no longer a member.
        self.is_removal_confirmed = False

    def _record_acceptance(self, peer: NodeIndex) -> None:
        if not self._has_left:
            self._accepted_by |= 1 << peer
            self.claimed_until = inf
            self.rejected_reason, self.is_refused = "", False

    def record_rejection(self, reason: str, *, is_presumed: bool = False) -> None:
        """Record that a peer has rejected this node in a handshake, or with ``is_presumed`` that a peer might.

        If no peer has accepted this node since it started, the node stops serving clients, because their writes would
        never be replicated.
        """
        if not (self._accepted_by or self._has_left or self.is_diverged):
            self.rejected_reason = _UNACCEPTED + reason
            self.is_refused, self.claimed_until = not is_presumed, inf

    def record_claim(self, reason: str, now: float) -> None:
        """Record that a larger cluster counts this node, the only member of its own, as one of its members.

        The node may be that cluster's emptied founder, so it rejects all clients. The sender may as well be left over
        from an earlier cluster, so the node serves again once the claims have stopped.
        """
        if not self.rejected_reason or self.claimed_until < inf:
            self.rejected_reason, self.is_refused, self.claimed_until = reason, True, now + _CLAIM_SECONDS

    def end_claim(self) -> None:
        """Serve clients again. Call this once ``claimed_until`` has passed."""
        self.rejected_reason, self.is_refused, self.claimed_until = "", False, inf

    def record_misplacement(self, reason: str) -> None:
        """Record that this node is among the nodes of another cluster. It rejects all clients until a link comes up."""
        if not self._has_left:
            self.rejected_reason, self.is_refused = reason, True

    def record_divergence(self, reason: str) -> None:
        """Record that this node's data contradicts the cluster's. It rejects all clients, and no link comes up."""
        self.rejected_reason = reason
        self.is_refused = self.is_diverged = True

    def became_only_member(self) -> None:
        """Record that all other members were removed. No peer can accept this node any more, so it serves clients."""
        if not self._has_left:
            self.rejected_reason, self.is_refused = "", False

    def record_removal(self, *, is_confirmed: bool = True) -> None:
        """Record that this node has left the cluster. It rejects all clients from now on.

        ``is_confirmed`` is False if the news comes from this node's own topology, and not from another member.
        """
        self.is_removal_confirmed |= is_confirmed
        self.rejected_reason, self._has_left = "this node is no longer a member of the cluster", True

    @property
    def is_accepted(self) -> bool:
        """Whether any peer has accepted this node since it started."""
        return self._accepted_by != 0

    @property
    def allows_backups(self) -> bool:
        """Whether the node serves backups, which alone can save the data of a diverged node or of a lone copy."""
        return self.is_diverged or self.rejected_reason in ("", _UNACCEPTED + OUTDATED_COPY)

    def missing_keyspace_error(self, message: str) -> ClientError:
        """Return the error for a request that names a keyspace which this node lacks.

        A removed or refused node receives no new topology, so the other members may have the keyspace. A node that is
        waiting for its first peer returns ``UnknownKeyspace``, because programs create their keyspace on that error.
        """
        if self._has_left or self.is_refused:
            return ShuttingDown(f"{self.rejected_reason}; try another node")
        return UnknownKeyspace(message)

    def has_met(self, nodes: NodeMask) -> bool:
        """Return whether each peer among ``nodes`` has accepted this node since it started."""
        return not nodes & ~(self._accepted_by | 1 << self.me)
