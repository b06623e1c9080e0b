"""Sloppy quorum: where owners cannot be reached, the next nodes of the ring take copies and answer in their place.

Only owners count towards R and W, so what fallbacks took part in is ``degraded``. A fallback without a copy knows
nothing of the key: that is not "absent". What it holds it hands to the owners: see ``hand_off.py``.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvbus.core.links import Links
from kvbus.core.locator import Located
from kvbus.core.quorum import ReplicaSet, Requirement, mask_of
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus.errors import NoQuorum


class Fallbacks:
    """Chooses who stands in for the owners of a key."""

    def __init__(self, links: Links, topology: Topology) -> None:
        self._links = links
        self._me = links.me
        self._topology = topology

    def join(self, located: Located, requirement: Requirement, is_read: bool, now: float) -> Located:
        """Add fallbacks to the replicas where too few owners answer for the target.

        A read asks as many as there are owners, as any of them may hold a copy. A write has as many copies made as it
        wants; one that an owner can coordinate is left to it.
        """
        owners = located.replicas
        responsive = self._links.responsive(now)
        there = owners.mask & responsive
        if is_read:
            count = len(owners.nodes)
        elif there and not owners.mask >> self._me & 1:
            return located
        else:
            count = max(1, requirement.needed - there.bit_count())
        chosen = [node for node in self._next(owners) if responsive >> node & 1][:count]
        if not chosen:
            return located
        fallbacks = mask_of(chosen)
        replicas = ReplicaSet(
            (*owners.nodes, *chosen), owners.mask | fallbacks, owners.dc_masks, fallbacks, owners.epoch
        )
        return located._replace(replicas=replicas)

    def _next(self, owners: ReplicaSet) -> list[NodeIndex]:
        """Return the other nodes, in the same order for all coordinators, but this one first."""
        first = owners.nodes[-1]
        count, there = len(self._topology.members), self._topology.living & ~(owners.mask | self._topology.witnesses)
        others = [NodeIndex((first + step) % count) for step in range(1, count)]
        others = [node for node in others if there >> node & 1]
        others.sort(key=lambda node: node != self._me)
        return others


def knows_absence(replicas: ReplicaSet, answered: int) -> bool:
    """Say whether one of the nodes ``answered`` (bits) would have the key if it were there."""
    return bool(answered & replicas.owners)


def unknown_deletes(located: Located, current: Sequence[bytes | None]) -> list[int]:
    """Return the indices of the deletes that name no version, at a node that holds none of the key."""
    columns = located.columns
    operations = enumerate(zip(columns.values, columns.contexts, current, strict=True))
    return [index for index, (value, context, record) in operations if value is None and not context and not record]


def no_copy() -> NoQuorum:
    """Say that whoever would know the key cannot be reached."""
    return NoQuorum(
        "no owner of the key can be reached, and no other node here holds a copy; ask again when they are back",
        details={"required": 1, "alive": 0},
    )
