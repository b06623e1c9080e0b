"""Load bounds for replica placement: the share, bound and quota of each node, in exact arithmetic.

A *group* is the set of nodes that hold N replicas of each of Q partitions. A group is a data centre or the whole
cluster. Three rules take priority over balance. A node holds at most one replica of a partition. Each partition has N
replicas. The replicas are spread over the racks as evenly as the rack sizes allow (the *rack rule*). With at least N
racks, they are therefore in N distinct racks.

A vector of loads is feasible if and only if it sums to Q·N, no load exceeds Q, and each rack's loads sum to between
Q·floor and Q·ceiling of that rack. A rack's floor and ceiling are the fewest and the most replicas of one partition
that it may hold. The feasibility condition holds because the rules form a laminar matroid, whose Q-fold sums decompose
into Q bases. Feasibility is therefore known without a search, and the bound below is always achievable.

- The *share* is a node's part of the Q·N replicas, in proportion to its weight and capped at Q (water filling).
- The *bound* is max(⌈share⌉, ⌊1.10·share⌋). If the rack rule makes that infeasible, the bound with the lowest ratio to
  its share is incremented repeatedly until a table exists. No valid table has a lower maximum ratio. The other nodes in
  the same rack are then allowed the same ratio.
- The *ruled share* is the fairest division of Q·N by weight that the rules allow. It equals the share if the rack rule
  is not binding. In a rack that must hold more or less than its weight, each node is limited to 1.10 times its ruled
  share.
- The *quota* is the ruled share rounded to whole replicas within the bound. Placement aims for the quota.

Source: Mirrokni, Thorup, Zadimoghaddam, "Consistent Hashing with Bounded Loads", 2018 (the bound 1 + ε; here ε = 0.10).
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from heapq import heapify, heappop, heappush, heapreplace
from math import ceil, floor

SLACK = Fraction(11, 10)


@dataclass(frozen=True, slots=True)
class RackRule:
    """The minimum and maximum number of replicas of one partition that each rack may hold, by rack number."""

    floors: tuple[int, ...]
    ceilings: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LoadPlan:
    """The share, ruled share, bound and quota of each node in a group. The module docstring defines these terms."""

    shares: tuple[Fraction, ...]
    ruled_shares: tuple[Fraction, ...]
    bounds: tuple[int, ...]
    quotas: tuple[int, ...]
    tolerances: tuple[int, ...]
    """The load that a node may hold if necessary: the larger of its usual bound and its ruled share rounded up."""


def rack_rule(sizes: Sequence[int], replicas: int) -> RackRule:
    """Spread ``replicas`` replicas of a partition as evenly as possible over racks with ``sizes`` nodes.

    The caller guarantees ``replicas <= sum(sizes)``.
    """
    level = 0
    while level < max(sizes) and sum(min(level + 1, size) for size in sizes) <= replicas:
        level += 1
    exact = sum(min(level, size) for size in sizes) == replicas
    top = level if exact else level + 1
    return RackRule(tuple(min(level, size) for size in sizes), tuple(min(top, size) for size in sizes))


def load_plan(weights: Sequence[int], racks: Sequence[int], rule: RackRule, partitions: int, replicas: int) -> LoadPlan:
    """Compute the shares, bounds and quotas of one group.

    ``weights`` holds the positive integer weight of each node, and ``racks`` holds its rack number. The caller
    guarantees ``replicas <= len(weights)``.
    """
    total = partitions * replicas
    level = _water_level(weights, partitions, total)
    shares = [min(Fraction(partitions), level * weight) for weight in weights]
    by_rack = _by_rack(weights, racks, rule, partitions)
    constrained = _ruled_shares(weights, by_rack, partitions, total)
    bounds = [min(partitions, _bound(share)) for share in shares]
    tolerances = tuple(max(bound, ceil(share)) for bound, share in zip(bounds, constrained, strict=True))
    _raise_bounds(bounds, shares, by_rack, partitions, total)
    _tighten(bounds, constrained, by_rack, total)
    quotas = _quotas(bounds, constrained, by_rack, total)
    return LoadPlan(tuple(shares), tuple(constrained), tuple(bounds), tuple(quotas), tolerances)


@dataclass(frozen=True, slots=True)
class _Rack:
    """A rack's nodes, and the minimum and maximum number of replicas that it holds across all partitions."""

    nodes: tuple[int, ...]
    min_replicas: int
    max_replicas: int


def _by_rack(weights: Sequence[int], racks: Sequence[int], rule: RackRule, partitions: int) -> list[_Rack]:
    nodes: list[list[int]] = [[] for _ in rule.floors]
    for node in range(len(weights)):
        nodes[racks[node]].append(node)
    return [
        _Rack(tuple(nodes[rack]), partitions * rule.floors[rack], partitions * rule.ceilings[rack])
        for rack in range(len(nodes))
    ]


def _bound(share: Fraction) -> int:
    return max(ceil(share), floor(SLACK * share))


def _water_level(weights: Sequence[int], limit: int, total: int | Fraction) -> Fraction:
    """Return the level at which ``Σ min(limit, level · weight)`` reaches ``total``."""
    rest, weight_sum = Fraction(total), sum(weights)
    level = Fraction(0)
    for weight in sorted(weights, reverse=True):
        level = rest / weight_sum
        if level * weight <= limit:
            return level
        rest -= limit
        weight_sum -= weight
    return level


def _ruled_shares(weights: Sequence[int], racks: Sequence[_Rack], limit: int, total: int) -> list[Fraction]:
    """Divide ``total`` among the nodes by weight, while keeping each rack's sum within that rack's limits."""
    rack_weights = [[weights[node] for node in rack.nodes] for rack in racks]

    def held(at: int, level: Fraction) -> Fraction:
        unclamped = sum((min(Fraction(limit), level * weight) for weight in rack_weights[at]), Fraction(0))
        return min(Fraction(racks[at].max_replicas), max(Fraction(racks[at].min_replicas), unclamped))

    def all_held(level: Fraction) -> Fraction:
        return sum((held(at, level) for at in range(len(racks))), Fraction(0))

    breakpoints = [Fraction(0), *(Fraction(limit, weight) for weight in dict.fromkeys(weights))]
    for rack, node_weights in zip(racks, rack_weights, strict=True):
        breakpoints += [
            _water_level(node_weights, limit, rack.min_replicas),
            _water_level(node_weights, limit, rack.max_replicas),
        ]
    breakpoints = sorted(dict.fromkeys(breakpoints))
    low = bisect_left(breakpoints, Fraction(total), hi=len(breakpoints) - 1, key=all_held)
    level = breakpoints[low]
    if low > 0:
        below, at_level = all_held(breakpoints[low - 1]), all_held(level)
        level = breakpoints[low - 1] + (level - breakpoints[low - 1]) * (total - below) / (at_level - below)
    shares = [Fraction(0)] * len(weights)
    for at, rack in enumerate(racks):
        rack_level = _water_level(rack_weights[at], limit, held(at, level))
        for node in rack.nodes:
            shares[node] = min(Fraction(limit), rack_level * weights[node])
    return shares


def _capacity(bounds: Sequence[int], racks: Sequence[_Rack]) -> int:
    """Return how many replicas the nodes can hold in total within ``bounds`` and the rack maximums."""
    return sum(min(rack.max_replicas, sum(bounds[node] for node in rack.nodes)) for rack in racks)


def _raise_bounds(
    bounds: list[int], shares: Sequence[Fraction], racks: Sequence[_Rack], limit: int, total: int
) -> None:
    """Raise bounds, lowest ratio to share first, until each rack's minimum and the total are feasible."""
    before = list(bounds)
    for rack in racks:
        _raise_within([rack], rack.min_replicas, bounds, shares, limit)
    _raise_within(racks, total, bounds, shares, limit)
    for rack in racks:
        ratio = max((bounds[node] / shares[node] for node in rack.nodes if bounds[node] > before[node]), default=SLACK)
        for node in rack.nodes:
            bounds[node] = max(bounds[node], min(limit, floor(ratio * shares[node])))


def _raise_within(
    racks: Sequence[_Rack], required: int, bounds: list[int], shares: Sequence[Fraction], limit: int
) -> None:
    lacking = required - _capacity(bounds, racks)
    if lacking <= 0:
        return
    sums = [sum(bounds[node] for node in rack.nodes) for rack in racks]
    heap = [((bounds[node] + 1) / shares[node], node, at) for at, rack in enumerate(racks) for node in rack.nodes]
    heapify(heap)
    while lacking > 0:
        _, node, at = heap[0]
        if bounds[node] >= limit or sums[at] >= racks[at].max_replicas:
            heappop(heap)
            continue
        bounds[node] += 1
        sums[at] += 1
        lacking -= 1
        heapreplace(heap, ((bounds[node] + 1) / shares[node], node, at))


def _tighten(bounds: list[int], constrained: Sequence[Fraction], racks: Sequence[_Rack], total: int) -> None:
    """Limit the nodes of each rack to 1.10 times their ruled share, if a valid table still exists."""
    for rack in racks:
        tight = list(bounds)
        for node in rack.nodes:
            tight[node] = min(bounds[node], _bound(constrained[node]))
        if sum(tight[node] for node in rack.nodes) >= rack.min_replicas and _capacity(tight, racks) >= total:
            bounds[:] = tight


def _quotas(bounds: Sequence[int], constrained: Sequence[Fraction], racks: Sequence[_Rack], total: int) -> list[int]:
    """Round the ruled shares to whole replicas, largest remainder first, within the node and rack limits."""
    quotas = [min(floor(share), bound) for share, bound in zip(constrained, bounds, strict=True)]
    sums = [sum(quotas[node] for node in rack.nodes) for rack in racks]
    heap: list[tuple[int, Fraction, int, int]] = []

    def offer(node: int, at: int) -> None:
        if quotas[node] < bounds[node] and sums[at] < racks[at].max_replicas:
            spare = int(sums[at] >= racks[at].min_replicas)
            heappush(heap, (spare, quotas[node] - constrained[node], node, at))

    for at, rack in enumerate(racks):
        for node in rack.nodes:
            offer(node, at)
    lacking = total - sum(quotas)
    while lacking > 0:
        spare, _, node, at = heappop(heap)
        if sums[at] >= racks[at].max_replicas:
            continue
        if not spare and sums[at] >= racks[at].min_replicas:
            offer(node, at)
            continue
        quotas[node] += 1
        sums[at] += 1
        lacking -= 1
        offer(node, at)
    return quotas
