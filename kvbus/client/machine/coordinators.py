"""Chooses a small set of coordinator nodes that together hold a replica of every partition (a set cover).

Operations with the same coordinator share one request, so fewer coordinators mean fewer and larger requests.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from random import Random

from kvbus.client.machine.routing import RoutingTable


class Coordinators:
    """One client's coordinator for each replica set.

    Args:
        local: The local nodes, which are preferred. An empty set means no preference.
        offset: Any number. It seeds the choices, which spreads clients over all nodes.

    Attributes:
        of_group: The coordinator of each replica set. A set is missing if none of its replicas has an address.
        merged: For each replica set, the number of the first set that has the same coordinator.
    """

    def __init__(self, table: RoutingTable, local: frozenset[str], offset: int) -> None:
        self.table = table
        self.of_group: dict[int, str] = {}
        self.merged = list(range(len(table.groups)))
        uncovered = {
            number: [address for address in group if address in local] or group
            for number, group in enumerate(table.groups)
            if group
        }
        # The generator is seeded, so the choice is a pure function of the arguments.
        rng = Random(offset)
        while uncovered:
            if table.has_copysets:
                # Few sets overlap, so a greedy choice would save few requests, and all clients would make the same one.
                (number,) = rng.choices(list(uncovered), [table.sizes[number] for number in uncovered])
                address = rng.choice(uncovered[number])
            elif self.of_group:
                address = rng.choice(_with_most_partitions(uncovered, table))
            else:
                nodes = sorted({address for group in uncovered.values() for address in group})
                address = nodes[offset % len(nodes)]
            covered = [number for number, group in uncovered.items() if address in group]
            for number in covered:
                self.of_group[number], self.merged[number] = address, covered[0]
                del uncovered[number]


def _with_most_partitions(groups: Mapping[int, Sequence[str]], table: RoutingTable) -> list[str]:
    """Return the nodes that hold the most partitions of the replica sets in ``groups``."""
    partitions: Counter[str] = Counter()
    for number, group in groups.items():
        partitions.update(dict.fromkeys(group, table.sizes[number]))
    most = max(partitions.values())
    return [address for address, count in partitions.items() if count == most]
