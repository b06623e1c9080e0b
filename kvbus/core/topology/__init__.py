"""Cluster membership and partition ownership: the agreed topology document and the lookup tables built from it."""

from kvbus.core.topology.member import Member
from kvbus.core.topology.tables import Topology

__all__ = ["Member", "Topology"]
