"""Cluster membership and partition ownership: the agreed topology document and the lookup tables built from it.

``Member`` and ``Topology`` are imported on first use, because a client needs only :mod:`kvbus.core.topology.lineage`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvbus.core.topology.member import Member
    from kvbus.core.topology.tables import Topology

__all__ = ["Member", "Topology"]

_MODULES = {"Member": "kvbus.core.topology.member", "Topology": "kvbus.core.topology.tables"}


def __getattr__(name: str) -> object:
    """Import a public name on first use."""
    if name not in _MODULES:
        raise AttributeError(f"module 'kvbus.core.topology' has no attribute {name!r}")
    return getattr(import_module(_MODULES[name]), name)
