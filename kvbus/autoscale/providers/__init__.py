"""Providers, which start and stop nodes for the autoscaler.

A provider holds no essential state. To find out which nodes are still joining and which have left, it compares the
running nodes with the cluster's members. ``add`` and ``remove`` may therefore be called twice for the same node and
must be idempotent.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Protocol

from kvbus.autoscale.view import View


class Provider(Protocol):
    """Starts and stops nodes. Every method raises a KvbusError or an OSError on failure."""

    def new_name(self, view: View) -> str:
        """Return the name for the next node."""
        ...

    def add(self, name: str, view: View) -> None:
        """Ensure that a node of this name is running, without waiting for it. The node joins the cluster itself."""
        ...

    def starting(self, view: View) -> Sequence[str]:
        """Return the nodes that are running, or should be, but are not yet members."""
        ...

    def withdraw(self, name: str, view: View) -> bool:
        """Cancel the request for a node that has not joined. Return False if the node has to stay.

        If the node joins while it is being stopped, ``starting`` must list it, so that it is started again.
        """
        ...

    def choose_node_to_remove(self, view: View, keep: int) -> str:
        """Choose the next node to decommission. ``keep`` is the number of nodes that must remain."""
        ...

    def left(self, view: View) -> Sequence[str]:
        """Return the nodes that have left the cluster and may still be running."""
        ...

    def remove(self, name: str, view: View) -> None:
        """Stop a node that has left the cluster."""
        ...


def oldest_removable_member(view: View, keep: int) -> str:
    """Return the member to remove next: the oldest one of the largest rack, apart from the first ``keep`` members.

    The first members stay because clients use them as seed addresses. They are taken from a data centre's racks in
    turn. The other members of a rack leave oldest first, so its newest former member is the one that left last. A
    restarted controller uses this to find the node that it still has to stop.

    With several data centres, the member is chosen from the data centre that has the most nodes relative to its
    replication factor.
    """
    racks, nodes = view.racks, Counter(member.dc for member in view.staying)
    has_racks = len(racks) > len(nodes)
    in_turn = sorted(view.staying, key=lambda member: racks[member.dc, member.rack].index(member) if has_racks else 0)
    chosen = max(
        in_turn[keep:],
        key=lambda member: (nodes[member.dc] / view.dcs.get(member.dc, 1), len(racks[member.dc, member.rack])),
    )
    return chosen.name
