"""Leader hints: the node that last led each Raft group, so that a CP write needs no forward.

Any node accepts any write, so a stale hint costs only a forward. The first hints come from the topology. After that,
one write per group and second asks for the current leader. Source: PROTOCOL.md, "Routing to the leader".
"""

from collections.abc import Container

from kvbus.client.machine.node_selection import NodeLinks
from kvbus.client.machine.routing import RoutingTable

SILENCE_SECONDS = 0.5
"""The hints that name a node are dropped if it takes this long to respond, which is less than an election takes."""
_REFRESH_SECONDS = 1.0


class LeaderHints:
    """One client's hints. A Raft group is identified by its first partition, and all CP keyspaces share the groups.

    Attributes:
        keyspaces: The keyspaces whose writes go to the leader.
    """

    def __init__(self, links: NodeLinks) -> None:
        self.keyspaces: Container[str] = ()
        self._links = links
        self._addresses: list[str] = []
        self._leaders: dict[int, str] = {}
        self._refresh_at: dict[int, float] = {}

    def apply_topology(self, table: RoutingTable) -> None:
        """Record the keyspaces, nodes and leaders that ``table`` names, and drop the hints whose replica has moved.

        No reply would correct such a hint, because a node reports only the leaders of its own groups.
        """
        self.keyspaces, self._addresses = table.raft_keyspaces, table.addresses
        leaders = self._leaders | table.leaders
        self._leaders = {group: address for group, address in leaders.items() if address in table.owners(group)}

    def leader(self, group: int, now: float) -> str | None:
        """Return the address for a write to ``group``, or None if the leader is unknown, unusable or remote."""
        address, links = self._leaders.get(group, ""), self._links
        if not links.is_usable(address, now):
            return None
        return None if links.local and address not in links.local else address

    def knows(self, group: int) -> bool:
        """Return whether ``group`` has a hint, even one that cannot be used."""
        return group in self._leaders

    def names(self, group: int, address: str) -> bool:
        """Return whether the hint of ``group`` names ``address``. A late write says nothing about a mere forwarder."""
        return self._leaders.get(group) == address

    def should_refresh(self, group: int, now: float) -> bool:
        """Return whether the write that is being sent to ``group`` should ask for the leader."""
        if group in self._leaders and now < self._refresh_at.get(group, 0.0):
            return False
        self._refresh_at[group] = now + _REFRESH_SECONDS
        return True

    def learn(self, group: int, node: object) -> None:
        """Record the field ``leader`` of a reply."""
        if type(node) is int and 0 <= node < len(self._addresses):
            self._leaders[group] = self._addresses[node]

    def forget(self, address: str) -> None:
        """Drop the hints that name a node, because it has failed or may have lost its majority."""
        self._leaders = {group: leader for group, leader in self._leaders.items() if leader != address}
