"""Placement with few replica sets, for ``[cluster] copysets = true``.

Operations share a batch only if they have the same replica set, so fewer sets mean fewer messages and fsyncs. Each data
centre with its own replication factor N is placed separately, in four steps:

1. The nodes form as many *lanes* as possible. Lanes are disjoint sets of N nodes that satisfy the rack rule. The
   largest sets of the previous table remain lanes, so the table is the only state. The other nodes are *spare*.
2. Each lane receives as many partitions as the nodes' quotas allow, and a proportional number of Raft groups.
3. The remaining partitions go to the spare nodes and to the lane members that are below their quotas.
4. If the result moves more than twice the minimum number of replicas, moves are cancelled as far as the loads stay
   within 25 % of the nodes' shares.

Rules 1, 2 and 5 of :mod:`kvbus.core.placement.table` hold. Unlike there, a join or a leave may also move replicas
between the other nodes. Epoch 1 is computed and not stored, so the result without a previous table must never change.

Source: Cidon et al., "Copysets: Reducing the Frequency of Data Loss in Cloud Storage", 2013 (scatter width N - 1).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from math import ceil, floor

from kvbus.core.placement.assignment import Assignment, allow_all
from kvbus.core.placement.preference import balance_first_replicas
from kvbus.core.placement.table import Group, PlacedNode, Table, placement_groups

_TOLERANCE = Fraction(1, 4)
_Nodes = tuple[int, ...]


def place_copysets(
    previous: Table | None,
    members: Sequence[PlacedNode],
    *,
    partitions: int,
    replicas: int | Mapping[str, int],
    raft_groups: int | None,
) -> Table:
    """Place replicas so that few combinations of nodes share a partition.

    The arguments are those of :func:`kvbus.core.placement.grouped.place_grouped`.
    """
    before = previous or ((),) * partitions
    rows: list[list[str]] = [[] for _ in range(partitions)]
    groups = placement_groups(members, partitions, replicas)
    for group in groups:
        # Sort the partitions by their replica sets in the data centres placed so far. Partitions that share a set there
        # then tend to share a set in this data centre too.
        order = sorted(range(partitions), key=lambda partition: sorted(rows[partition]))
        state = _LanePlacement(group, before, order, partitions // (raft_groups or partitions)).run()
        for row, holders in zip(rows, state.holders, strict=True):
            row.extend(group.names[node] for node in holders)
    names = [name for group in groups for name in group.names]
    number = {name: node for node, name in enumerate(names)}
    orders = [
        [number[name] for name in dict.fromkeys((*old, *row)) if name in row]
        for old, row in zip(before, rows, strict=True)
    ]
    balance_first_replicas(orders, len(names))
    return tuple(tuple(names[node] for node in order) for order in orders)


class _LanePlacement:
    """The placement of one group. Ties between partitions are broken by ``order``.

    Every ``stride``-th partition is a *head*, whose owners run a Raft group.
    """

    def __init__(self, group: Group, previous: Table, order: Sequence[int], stride: int) -> None:
        self._group = group
        self._shares = group.plan.ruled_shares
        self._order = order
        self._stride = stride
        self._partitions = len(previous)
        self._nodes = range(len(group.names))
        number = {name: node for node, name in enumerate(group.names)}
        self._before = [tuple(sorted(number[name] for name in row if name in number)) for row in previous]
        self._state = self._empty(self._partitions)
        self._lanes = self._form_lanes()
        self._lane_of = {node: lane for lane in self._lanes for node in lane}

    def run(self) -> Assignment:
        """Return the finished assignment."""
        rest = self._fill_lanes(self._lane_sizes())
        self._fill_rest(rest)
        self._limit_moves([*rest, *self._order])
        return self._state

    def _empty(self, partitions: int) -> Assignment:
        return Assignment(partitions, self._group.replicas, self._group.racks, self._group.rule)

    def _form_lanes(self) -> list[_Nodes]:
        """Form the lanes, reusing the previous table's replica sets where possible.

        Sets whose nodes all remain come first, ordered by their number of partitions. Next, sets that have lost nodes
        are completed with free nodes. The nodes that are still free form new lanes.
        """
        lanes: list[_Nodes] = []
        free = dict.fromkeys(self._nodes)
        sets = Counter(self._before)
        while True:
            remains: Counter[_Nodes] = Counter({(): 0})
            for nodes, count in sets.items():
                remains[tuple(node for node in nodes if node in free)] += count
            seeds = sorted(remains, key=lambda nodes: (-len(nodes), -remains[nodes], nodes))
            lane = next(filter(None, (self._complete(seed, list(free)) for seed in seeds)), None)
            if lane is None:
                return lanes
            lanes.append(lane)
            for node in lane:
                del free[node]

    def _complete(self, seed: _Nodes, free: Sequence[int]) -> _Nodes | None:
        """Extend ``seed`` to a lane. Taking nodes from the fullest racks leaves the most choice for later lanes."""
        racks, weights = self._group.racks, self._group.weights
        sizes = Counter(racks[node] for node in free)
        lane = self._empty(1)
        for node in (*seed, *sorted(free, key=lambda node: (-sizes[racks[node]], -weights[node]))):
            if lane.open_slots(0) and lane.may_fill(0, node):
                lane.add(0, node)
        return None if lane.open_slots(0) else tuple(lane.holders[0])

    def _lane_sizes(self) -> list[int]:
        """Return the number of partitions of each lane."""
        min_shares = [min(self._shares[node] for node in lane) for lane in self._lanes]
        if len(self._lane_of) == len(self._nodes) and sum(map(ceil, min_shares)) >= self._partitions:
            # The lanes can hold all partitions. Round per lane, because rounding per node would create additional
            # replica sets.
            return _rounded(min_shares, self._partitions)
        sizes = [0] * len(self._lanes)
        room, left = list(self._group.plan.quotas), self._partitions
        growing = list(range(len(sizes)))
        while growing:
            for at in list(growing):
                after = [count - (node in self._lanes[at]) for node, count in enumerate(room)]
                if self._is_feasible(after, left - 1):
                    room, left = after, left - 1
                    sizes[at] += 1
                else:
                    growing.remove(at)
        return sizes

    def _is_feasible(self, loads: Sequence[int], partitions: int) -> bool:
        """Return whether some table has these loads. :mod:`kvbus.core.placement.load_bound` gives the condition."""
        rule = self._group.rule
        sums = [0] * len(rule.floors)
        for rack, load in zip(self._group.racks, loads, strict=True):
            sums[rack] += load
        return 0 <= min(loads) <= max(loads) <= partitions and all(
            low * partitions <= held <= high * partitions
            for low, held, high in zip(rule.floors, sums, rule.ceilings, strict=True)
        )

    def _fill_lanes(self, sizes: Sequence[int]) -> list[int]:
        """Give each lane the partitions that its nodes already hold most replicas of. Return the other partitions."""
        outside = len(sizes)
        sizes = [*sizes, self._partitions - sum(sizes)]
        heads = _rounded([Fraction(size, self._stride) for size in sizes], self._partitions // self._stride)
        room = {True: heads, False: [size - count for size, count in zip(sizes, heads, strict=True)]}
        offers: list[tuple[int, int, int, int]] = []
        for rank, partition in enumerate(self._order):
            before = self._before[partition]
            # First priority: a partition that a lane already holds completely stays in that lane. Second priority: a
            # partition on a spare node stays outside the lanes.
            for at, lane in enumerate(self._lanes):
                retained = sum(node in lane for node in before)
                offers.append((0 if retained == len(lane) else 2, -retained, rank, at))
            spare = sum(node not in self._lane_of for node in before)
            offers.append((1 if spare else 3, -spare, rank, outside))
        chosen: dict[int, int] = {}
        for _, _, rank, at in sorted(offers):
            partition = self._order[rank]
            free_slots = room[partition % self._stride == 0]
            if partition not in chosen and free_slots[at]:
                free_slots[at] -= 1
                chosen[partition] = at
                for node in self._lanes[at] if at != outside else ():
                    self._state.add(partition, node)
        return [partition for partition in self._order if chosen[partition] == outside]

    def _fill_rest(self, rest: Sequence[int]) -> None:
        """Place the partitions that are in no lane, so that every node reaches its quota."""
        limits = [quota - self._state.load(node) for node, quota in enumerate(self._group.plan.quotas)]
        state = self._empty(len(rest))
        spare = [node for node in self._nodes if node not in self._lane_of]

        def offer(at: int, nodes: Iterable[int]) -> None:
            for node in nodes:
                if state.open_slots(at) and state.load(node) < limits[node] and state.may_fill(at, node):
                    state.add(at, node)

        for at, partition in enumerate(rest):
            offer(at, (node for node in self._before[partition] if node in spare))
        for at in range(len(rest)):
            offer(at, spare)
        for at, partition in enumerate(rest):
            offer(at, self._before[partition])
        for at in range(len(rest)):
            # Prefer several nodes of one lane, because that keeps the number of distinct replica sets low.
            for node in (*state.holders[at], *sorted(self._nodes, key=lambda node: state.load(node) - limits[node])):
                offer(at, self._lane_of.get(node, (node,)))
        for at in range(len(rest)):
            while state.open_slots(at):
                is_filled = state.fill(at, limits, allow_all)
                assert is_filled, "the lanes leave feasible loads, so a path exists"
        for partition, holders in zip(rest, state.holders, strict=True):
            for node in holders:
                self._state.add(partition, node)

    def _minimum_moves(self) -> int:
        """Return the minimum number of replicas that the change must move.

        This is the number of replicas that have no valid owner or, if it is larger, the total share of the new nodes.
        If both are 0, it is the largest difference between a node's previous load and its new share.
        """
        old = self._empty(self._partitions)
        for partition, nodes in enumerate(self._before):
            for node in nodes:
                old.add(partition, node)
            while misplaced := old.misplaced(partition):
                old.drop(partition, misplaced[0])
        homeless = sum(map(old.open_slots, range(self._partitions)))
        joined = sum(floor(share) for node, share in enumerate(self._shares) if not old.load(node))
        return max(homeless, joined) or max(floor(abs(self._shares[node] - old.load(node))) for node in self._nodes)

    def _limit_moves(self, order: Sequence[int]) -> None:
        """Cancel moves by returning replicas to their previous owners.

        Stop when at most twice the minimum number of moves remain, or when every further cancellation would put a
        node's load outside the tolerance.
        """
        state = self._state
        moves = sum(node not in old for old, row in zip(self._before, state.holders, strict=True) for node in row)
        excess = moves - 2 * self._minimum_moves()
        max_loads = [max(ceil(share), floor(share * (1 + _TOLERANCE))) for share in self._shares]
        min_loads = [min(floor(share), ceil(share * (1 - _TOLERANCE))) for share in self._shares]
        while excess > 0:
            at_start = excess
            for partition in order:
                before, holders = self._before[partition], state.holders[partition]
                for source, target in [(old, new) for old in before for new in holders if new not in before]:
                    has_room = state.load(source) < max_loads[source] and state.load(target) > min_loads[target]
                    if excess and has_room and target in holders and state.may_replace(partition, target, source):
                        state.drop(partition, target)
                        state.add(partition, source)
                        excess -= 1
            if excess == at_start:
                return


def _rounded(shares: Sequence[Fraction], total: int) -> list[int]:
    """Round ``shares`` to integers that sum to ``total``, largest remainder first."""
    counts = [floor(share) for share in shares]
    for at in sorted(range(len(shares)), key=lambda at: counts[at] - shares[at])[: total - sum(counts)]:
        counts[at] += 1
    return counts
