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
        local: The local nodes, which are preferred. An empty set means no preference.
        offset: Any number. It selects the first coordinator and breaks ties, which spreads clients over all nodes.

    Attributes:
        of_group: The coordinator of each replica set. A set is missing if none of its replicas has an address.
        addresses: The distinct coordinators.
        merged: For each replica set, the number of the first set that has the same coordinator.
    """

    def __init__(self, table: RoutingTable, local: frozenset[str], offset: int) -> None:
        self.table, self.local = table, local
        self.of_group: dict[int, str] = {}
        self.addresses: list[str] = []
        self.merged = list(range(len(table.groups)))
        uncovered = {
            number: [address for address in group if address in local] or group
            for number, group in enumerate(table.groups)
            if group
        }
        nodes = sorted({address for group in uncovered.values() for address in group})
        while uncovered:
            gains: Counter[str] = Counter()
            for number, group in uncovered.items():
                gains.update(dict.fromkeys(group, table.sizes[number]))
            max_gain = max(gains.values())
            best = [address for address in nodes if gains[address] == max_gain] if self.addresses else nodes
            offset, index = divmod(offset, len(best))
            # Keep the remainder in the offset, so that a small offset also varies the later choices.
            offset += index
            covered = [number for number, group in uncovered.items() if best[index] in group]
            self.addresses.append(best[index])
            for number in covered:
                self.of_group[number], self.merged[number] = best[index], covered[0]
                del uncovered[number]
