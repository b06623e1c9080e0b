"""Balances how often each node is first in a partition's preference list, which is the ordered list of its replicas.

The first replica coordinates requests and, in CP keyspaces, is the leader, so being first adds load to a node. With
replication factor N, a node that holds ``x`` replicas is first ⌊x/N⌋ or ⌈x/N⌉ times. Giving each replica 1/N of its
partition's first position is a fractional solution. Because this is a flow problem, an integer solution also exists,
and augmenting paths find it. N can differ between partitions while a cluster grows to its configured replication
factor.
"""

from collections import Counter, deque
from collections.abc import Hashable, Sequence
from math import lcm


def balance_first_replicas(orders: list[list[int]], nodes: int) -> None:
    """Promote other replicas to first position until the nodes are balanced. The remaining order is preserved.

    ``orders[partition]`` lists the partition's nodes in preference order, as numbers below ``nodes``.
    """
    # Scale the value of one first position so that each replica's fraction of it is an integer.
    whole = lcm(*map(len, orders))
    loads = [0] * nodes
    led: list[dict[int, None]] = [{} for _ in range(nodes)]
    for partition, order in enumerate(orders):
        led[order[0]][partition] = None
        for node in order:
            loads[node] += whole // len(order)
    min_counts = [load // whole for load in loads]
    max_counts = [-(-load // whole) for load in loads]
    for node in range(nodes):
        while len(led[node]) > max_counts[node]:
            _move_first_position([node], max_counts, orders, led)
    for node in range(nodes):
        while len(led[node]) < min_counts[node]:
            deficit = [0] * nodes
            deficit[node] = min_counts[node]
            spare = [source for source in range(nodes) if len(led[source]) > min_counts[source]]
            _move_first_position(spare, deficit, orders, led)


def balance_racks(orders: list[list[int]], racks: Sequence[Hashable]) -> None:
    """Spread the first positions over the racks, while the nodes stay balanced. ``racks`` has the rack of each node.

    :func:`balance_first_replicas` may round up all nodes of one rack, and round down all nodes of another.
    """
    whole = lcm(*map(len, orders))
    # The first positions that each node and each rack has beyond its share, in units of 1 / ``whole``.
    surplus, rack_surplus = Counter[int](), Counter[Hashable]()

    def add(node: int, amount: int) -> None:
        surplus[node] += amount
        rack_surplus[racks[node]] += amount

    for order in orders:
        add(order[0], whole)
        for node in order:
            add(node, -(whole // len(order)))
    is_improving = True
    while is_improving:
        is_improving = False
        for order in orders:
            first, *others = order
            best = min(
                (node for node in others if surplus[node] < 0 < surplus[first]),
                key=lambda node: rack_surplus[racks[node]],
                default=first,
            )
            if rack_surplus[racks[first]] - rack_surplus[racks[best]] > whole:
                add(first, -whole)
                add(best, whole)
                order.remove(best)
                order.insert(0, best)
                is_improving = True


def _move_first_position(
    starts: Sequence[int], limits: Sequence[int], orders: list[list[int]], led: list[dict[int, None]]
) -> None:
    """Move one first position from one of ``starts`` to a node below its limit, along a shortest path."""
    parents: dict[int, tuple[int, int] | None] = dict.fromkeys(starts)
    queue = deque(starts)
    end: int | None = None
    while queue and end is None:
        source = queue.popleft()
        for partition, target in ((part, other) for part in led[source] for other in orders[part][1:]):
            if target in parents:
                continue
            parents[target] = (source, partition)
            if len(led[target]) < limits[target]:
                end = target
                break
            queue.append(target)
    assert end is not None, "a flow with these limits exists, so a path does"
    step = parents[end]
    while step is not None:
        source, partition = step
        del led[source][partition]
        led[end][partition] = None
        orders[partition].remove(end)
        orders[partition].insert(0, end)
        end, step = source, parents[source]
