"""Sloppy quorum: when owners are unreachable, the next nodes on the ring serve as fallback replicas.

Only owners count towards R and W, so a reply that relies on fallback nodes is ``degraded``. A fallback node that has no
record of a key cannot report the key as absent, because an owner may have it. Fallback nodes later deliver their
records to the owners (see ``repair/hinted_handoff.py``).
"""

from collections.abc import Sequence

from kvbus.core.links import Links
from kvbus.core.locator import Located
from kvbus.core.quorum import ReplicaSet, Requirement, mask_of
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex, NodeMask
from kvbus.errors import NoQuorum


class FallbackSelector:
    """Chooses the fallback nodes for a key."""

    def __init__(self, links: Links, topology: Topology) -> None:
        self._links = links
        self._me = links.me
        self._topology = topology

    def add_fallbacks(self, located: Located, requirement: Requirement, is_read: bool, now: float) -> Located:
        """Add fallback nodes to the replica set, because too few owners are responsive for a best-effort quorum.

        A read adds as many fallback nodes as there are owners, because any of those fallback nodes may hold the record.
        A write adds enough fallback nodes to store W copies in total. The exception is a write on a node that is not an
        owner. If an owner is responsive, no node is added, and the write is forwarded to that owner.
        """
        owners = located.replicas
        responsive = self._links.readable(now) if is_read else self._links.responsive(now)
        responsive_owners = owners.mask & responsive
        if is_read:
            count = len(owners.nodes)
        elif responsive_owners and not owners.mask >> self._me & 1:
            return located
        else:
            count = max(1, requirement.needed - responsive_owners.bit_count())
        chosen = [node for node in self._links.ranked(self._candidates(owners), now) if responsive >> node & 1][:count]
        if not chosen:
            return located
        fallbacks = mask_of(chosen)
        replicas = ReplicaSet(
            (*owners.nodes, *chosen), owners.mask | fallbacks, owners.dc_masks, fallbacks, owners.epoch
        )
        return located._replace(replicas=replicas)

    def _candidates(self, owners: ReplicaSet) -> list[NodeIndex]:
        """Return the possible fallback nodes.

        All coordinators use the same order, except that a coordinator puts itself first.
        """
        first = owners.nodes[-1]
        count, eligible = (
            len(self._topology.members),
            self._topology.member_mask & ~(owners.mask | self._topology.witnesses),
        )
        others = [NodeIndex((first + step) % count) for step in range(1, count)]
        others = [node for node in others if eligible >> node & 1]
        others.sort(key=lambda node: node != self._me)
        return others


def includes_owner(replicas: ReplicaSet, answered: NodeMask) -> bool:
    """Return whether the mask ``answered`` includes an owner, which is needed to report a key as absent."""
    return bool(answered & replicas.owners)


def unknown_deletes(located: Located, current: Sequence[bytes | None]) -> list[int]:
    """Return the indices of the deletes that have no causal context and whose key has no local record."""
    columns = located.columns
    operations = enumerate(zip(columns.values, columns.contexts, current, strict=True))
    return [index for index, (value, context, record) in operations if value is None and not context and not record]


def no_owner_error() -> NoQuorum:
    """Return the error for a key when its owners are unreachable and no fallback node has a record of it."""
    return NoQuorum(
        "no owner of the key can be reached, and no fallback node has the key; retry when an owner is reachable",
        details={"required": 1, "alive": 0},
    )
