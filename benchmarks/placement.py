"""``python -m benchmarks.placement``: evaluate the replica placement of ``kvbus.core.placement.table``.

The table shows how evenly replicas are distributed, and how many move when a node is added or removed. Shares, loads
and bounds are numbers of replicas. The load columns describe the node with the highest ratio of load to bound.
"minimum" is the number of replicas that must move: the new node's fair share, rounded down, or all replicas of the
removed node.
"""

from __future__ import annotations

import sys
from argparse import ArgumentParser
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import product
from time import perf_counter

from rich.console import Console
from rich.table import Table as Grid

from kvbus.core.placement.table import PlacedNode, Table, load_bounds, place

WEIGHTS: Mapping[str, Sequence[float]] = {"equal": (1.0,), "mixed": (1.0, 2.0, 0.5, 1.0, 4.0)}
SIZES = ((3, 64), (4, 64), (5, 64), (7, 64), (12, 64), (24, 256), (50, 256), (64, 1024), (100, 1024))
Replicas = int | Mapping[str, int]


def cluster(count: int, racks: int, weights: Sequence[float], replicas: Replicas) -> list[PlacedNode]:
    """Return members that are assigned to data centres, racks and weights in round-robin order."""
    dcs = 1 if isinstance(replicas, int) else len(replicas)
    return [
        PlacedNode(
            name=f"n{index}",
            dc=f"dc{index % dcs + 1}",
            rack=f"r{index // dcs % racks + 1}",
            weight=weights[index // dcs % len(weights)],
        )
        for index in range(count)
    ]


def fullest(table: Table, members: Sequence[PlacedNode], replicas: Replicas) -> tuple[str, str, str, str]:
    """Return the share, load, load/share and bound of the node with the highest ratio of load to bound."""
    bounds = load_bounds(members, partitions=len(table), replicas=replicas)
    loads = Counter(name for names in table for name in names)
    name = max(bounds, key=lambda name: (loads[name] / bounds[name].bound, loads[name]))
    bound = bounds[name]
    mark = (
        " over"
        if loads[name] > bound.bound
        else " (racks)"
        if bound.bound > max(bound.share + 1, bound.share * 1.1)
        else ""
    )
    return f"{bound.share:.1f}", str(loads[name]), f"{loads[name] / bound.share:.2f}", f"{bound.bound}{mark}"


def moved(before: Table, after: Table) -> int:
    """Return the number of replicas that are on a different node in ``after`` than in ``before``."""
    return sum(name not in old for old, new in zip(before, after, strict=True) for name in new)


def measure(count: int, partitions: int, racks: int, weights: str, replicas: Replicas) -> list[str]:
    """Return one row of results: place from scratch, add a node, and then remove the first node."""
    everyone = cluster(count + 1, racks, WEIGHTS[weights], replicas)
    members, rest = everyone[:-1], everyone[1:]
    start = perf_counter()
    cold = place(None, members, partitions=partitions, replicas=replicas)
    placed = perf_counter()
    wider = place(cold, everyone, partitions=partitions, replicas=replicas)
    added = perf_counter()
    narrower = place(wider, rest, partitions=partitions, replicas=replicas)
    fair = load_bounds(everyone, partitions=partitions, replicas=replicas)[everyone[-1].name].ruled_share
    removed_replicas = sum(everyone[0].name in names for names in wider)
    after = fullest(narrower, rest, replicas)
    return [
        str(count),
        str(partitions),
        str(replicas) if isinstance(replicas, int) else "+".join(map(str, replicas.values())),
        weights,
        str(racks),
        *fullest(cold, members, replicas),
        f"{moved(cold, wider)}/{max(1, int(fair))}",
        f"{moved(wider, narrower)}/{removed_replicas}",
        f"{after[1]} of {after[3]}",
        f"{(placed - start) * 1e3:.0f}",
        f"{(added - placed) * 1e3:.0f}",
    ]


def main() -> None:
    """Print the table."""
    ArgumentParser(prog="python -m benchmarks.placement", description=__doc__).parse_args()
    grid = Grid(title="placement: load, bound and moves", caption="(racks): the rack rule raises the bound")
    for heading in ("nodes", "Q", "N", "weights", "racks", "share", "load", "load/share", "bound"):
        grid.add_column(heading, justify="right", no_wrap=True)
    for heading in ("add: moved/minimum", "remove: moved/minimum", "final load", "cold ms", "add ms"):
        grid.add_column(heading, justify="right", no_wrap=True)
    plans: list[tuple[Replicas, int]] = [(3, 1), (3, 3)]
    for (count, partitions), weights, (replicas, racks) in product(SIZES, WEIGHTS, plans):
        grid.add_row(*measure(count, partitions, racks, weights, replicas))
    for count, weights in product((6, 10, 24, 50), WEIGHTS):
        grid.add_row(*measure(count, 256, 3, weights, {"dc1": 3, "dc2": 2}))
    Console(width=None if sys.stdout.isatty() else 180).print(grid)


if __name__ == "__main__":
    main()
