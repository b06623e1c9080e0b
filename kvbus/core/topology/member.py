"""The description of a cluster member that all nodes share."""

from dataclasses import dataclass
from typing import NamedTuple

from kvbus.core.placement.table import PlacedNode
from kvbus.core.types import NodeIndex


@dataclass(frozen=True, kw_only=True, slots=True)
class Member(PlacedNode):
    """One node of the cluster and the addresses at which it can be reached.

    A ``witness`` holds no data. It only votes in the Raft groups of CP keyspaces and on membership changes.
    """

    client: str
    peer: str
    gossip: str
    witness: bool = False


class MemberHealth(NamedTuple):
    """A member's status (``up``, ``suspect`` or ``down``) and the nodes that suspect it."""

    status: str
    suspected_by: tuple[NodeIndex, ...]
