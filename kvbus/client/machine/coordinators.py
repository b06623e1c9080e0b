"""Chooses a small set of coordinator nodes that together hold a replica of every partition (greedy set cover).

Operations with the same coordinator share one request, so fewer coordinators mean fewer and larger requests.
"""

from __future__ import annotations

from collections import Counter

from kvbus.client.machine.routing import RoutingTable


class Coordinators:
    """One client's coordinator for each replica set.

    Args:
        table: The routing table.
        near: The local nodes, which are preferred. An empty set means no preference.
        offset: Any number. It selects the first coordinator and breaks ties, which spreads clients over all nodes.

    Attributes:
        of_group: The coordinator of each replica set. A set is missing if none of its replicas has an address.
        addresses: The distinct coordinators.
        merged: For each replica set, the number of the first set that has the same coordinator.
    """

    def __init__(self, table: RoutingTable, near: frozenset[str], offset: int) -> None:
        self.table, self.near = table, near
        self.of_group: dict[int, str] = {}
        self.addresses: list[str] = []
        self.merged = list(range(len(table.groups)))
        left = {
            number: [address for address in group if address in near] or group
            for number, group in enumerate(table.groups)
            if group
        }
        nodes = sorted({address for group in left.values() for address in group})
        while left:
            gains: Counter[str] = Counter()
            for number, group in left.items():
                gains.update(dict.fromkeys(group, table.sizes[number]))
            most = max(gains.values())
            best = [address for address in nodes if gains[address] == most] if self.addresses else nodes
            offset, place = divmod(offset, len(best))
            # Keep the remainder in the offset, so that a small offset also varies the later choices.
            offset += place
            covered = [number for number, group in left.items() if best[place] in group]
            self.addresses.append(best[place])
            for number in covered:
                self.of_group[number], self.merged[number] = best[place], covered[0]
                del left[number]
