"""Placement with few replica sets, for ``[cluster] copysets = true``.

Operations share a batch only if they have the same replica set, so fewer sets mean fewer messages and fsyncs. Each data
centre with its own replication factor N is placed separately, in six steps:

1. The nodes form as many *lanes* as possible. Lanes are disjoint sets of N nodes that satisfy the rack rule. The
   largest sets of the previous table remain lanes, so the table is the only state. The other nodes are *spare*. Spare
   nodes that share a rack are exchanged with lane members if that gives a further lane.
2. Each lane receives as many partitions as the nodes' quotas allow, and a proportional number of Raft groups.
3. The remaining partitions go to the spare nodes and to the lane members that are below their quotas.
4. Partitions swap their replica sets until the Raft groups are spread evenly.
5. The lanes take over a few partitions from the replica sets that overlap.
6. The changed partitions swap their replica sets until no swap saves a move.

Rules 1, 2 and 5 of :mod:`kvbus.core.placement.table` hold. Unlike there, a join or a leave may also move replicas
between the other nodes. A whole machine moves up to twice the minimum. A single node moves about twice the minimum on
average and at most three times, or 4.5 times with two or four racks and over 15 nodes.

Epoch 1 is computed and not stored, so the result without a previous table must never change.

Source: Cidon et al., "Copysets: Reducing the Frequency of Data Loss in Cloud Storage", 2013 (scatter width N - 1).
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from functools import partial
from itertools import combinations
from math import ceil, floor

from kvbus.core.placement.assignment import Assignment, allow_all
from kvbus.core.placement.preference import balance_first_replicas
from kvbus.core.placement.table import Group, PlacedNode, Table, placement_groups

_LANE_SURPLUS, _RELIEF = Fraction(1, 20), Fraction(1, 8)
"""The most by which a lane exceeds its quota, and the most that the overlapping replica sets give up for it."""
_MAX_SWAPPED = 256
"""The search for swaps is quadratic, and it blocks a node."""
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
        self._is_first = not any(previous)
        self._state = self._empty(self._partitions)
        self._lanes = self._form_lanes()
        while not self._is_first and (lanes := self._with_further_lane()):
            self._lanes = lanes
        self._lane_of = {node: lane for lane in self._lanes for node in lane}
        self._quotas = group.plan.quotas if self._is_first else self._quotas_by_lane()

    def run(self) -> Assignment:
        self._fill_rest(self._fill_lanes(self._lane_sizes()))
        if not self._is_first:
            self._balance_heads()
            self._relieve_overlapping_sets()
            self._save_moves()
        return self._state

    def _empty(self, partitions: int) -> Assignment:
        return Assignment(partitions, self._group.replicas, self._group.racks, self._group.rule)

    def _form_lanes(self) -> list[_Nodes]:
        """Form the lanes, reusing the previous table's replica sets where possible.

        The sets whose remaining nodes share the most replicas come first. A set that has lost nodes is completed with
        the free nodes that are least attached to other sets. The nodes that are still free form new lanes.
        """
        lanes: list[_Nodes] = []
        free = dict.fromkeys(self._nodes)
        sets = Counter(self._before)
        while True:
            remains: Counter[_Nodes] = Counter({(): 0})
            for nodes, count in sets.items():
                remains[tuple(node for node in nodes if node in free)] += count
            seeds = sorted(remains, key=lambda nodes: (-(len(nodes) ** 2) * remains[nodes], -len(nodes), nodes))
            attachment = {node: -rank for rank, seed in reversed(list(enumerate(seeds))) for node in seed}
            loosest = sorted(free, key=lambda node: attachment.get(node, -len(seeds)))
            lane = next(filter(None, (self._complete(seed, loosest) for seed in seeds)), None)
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

    def _with_further_lane(self) -> list[_Nodes] | None:
        """Return the lanes and one more, or None if no further lane can be formed.

        The spare nodes of a new machine share a rack, so they cannot form a lane alone. Some of them replace members of
        existing lanes, and the replaced members complete the new lane.
        """
        racks, new = self._group.racks, len(self._lanes)
        lanes = self._empty(new + 1)
        for at, lane in enumerate(self._lanes):
            for member in lane:
                lanes.add(at, member)
        while lanes.open_slots(new):
            spares = [node for node in self._nodes if not lanes.load(node)]
            sizes = Counter(racks[node] for node in spares)
            spares.sort(key=lambda node: -sizes[racks[node]])
            node = next((spare for spare in spares if lanes.may_fill(new, spare)), None)
            if node is None:
                exchanges = (
                    (at, member, spare)
                    for at in reversed(range(new))
                    for member in lanes.holders[at]
                    for spare in spares
                    if lanes.may_fill(new, member) and lanes.may_replace(at, member, spare)
                )
                if (exchange := next(exchanges, None)) is None:
                    return None
                at, node, spare = exchange
                lanes.drop(at, node)
                lanes.add(at, spare)
            lanes.add(new, node)
        return [tuple(lane) for lane in lanes.holders]

    def _quotas_by_lane(self) -> Sequence[int]:
        """Reorder the quotas of nodes with equal shares, so that the members of a lane are rounded the same way."""
        quotas = self._group.plan.quotas
        by_quota = sorted(self._nodes, key=lambda node: (self._shares[node], -quotas[node]))
        by_lane = sorted(dict.fromkeys((*self._lane_of, *self._nodes)), key=self._shares.__getitem__)
        aligned = [quotas[other] for _, other in sorted(zip(by_lane, by_quota, strict=True))]
        return aligned if self._is_feasible(aligned, self._partitions) else quotas

    def _lane_sizes(self) -> list[int]:
        """Return the number of partitions of each lane.

        The first placement lets the lanes grow in turn. Later ones fill one lane after the other, so that only the
        members of the last lanes share partitions with the spare nodes.
        """
        min_shares = [min(self._shares[node] for node in lane) for lane in self._lanes]
        if len(self._lane_of) == len(self._nodes) and sum(map(ceil, min_shares)) >= self._partitions:
            # The lanes can hold all partitions. Round per lane, because rounding per node would create additional
            # replica sets.
            return _rounded(min_shares, self._partitions)
        sizes = [0] * len(self._lanes)
        room, left = list(self._quotas), self._partitions
        growing = list(range(len(sizes)))
        while growing:
            for at in list(growing) if self._is_first else growing[:1]:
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
        held = Counter(self._before[:: self._stride])
        previous = [held[tuple(sorted(lane))] for lane in self._lanes]
        heads = _rounded([Fraction(size, self._stride) for size in sizes], self._partitions // self._stride, previous)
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
        limits = [quota - self._state.load(node) for node, quota in enumerate(self._quotas)]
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

    def _balance_heads(self) -> None:
        """Let heads swap their nodes with other partitions, until no node runs more than its share of Raft groups.

        A swap changes neither the nodes' loads nor the replica sets.
        """
        state, heads = self._state, range(0, self._partitions, self._stride)
        others = [partition for partition in self._order if partition % self._stride]
        room = [ceil(share / self._stride) for share in self._shares]
        for head in heads:
            for node in state.holders[head]:
                room[node] -= 1

        def cost(head: int, other: int) -> tuple[int, int]:
            """Return by how much a swap raises the number of excess groups, and the number of moves."""
            old, new = state.holders[head], state.holders[other]
            excess = sum(room[node] <= 0 for node in new if node not in old)
            excess -= sum(room[node] < 0 for node in old if node not in new)
            moves = sum((node in old) - (node in new) for node in self._before[head])
            return excess, moves + sum((node in new) - (node in old) for node in self._before[other])

        while True:
            crowded = [head for head in heads if any(room[node] < 0 for node in state.holders[head])]
            swaps = [(*cost(head, other), head, other) for head in crowded for other in others]
            if not (helpful := [(moves, head, other) for excess, moves, head, other in swaps if excess < 0]):
                return
            _, head, other = min(helpful)
            old, new = list(state.holders[head]), list(state.holders[other])
            self._reassign(head, new)
            self._reassign(other, old)
            for source, target in zip(old, new, strict=True):
                room[source] += 1
                room[target] -= 1

    def _relieve_overlapping_sets(self) -> None:
        """Move a few partitions from the replica sets that share nodes to the lanes that share none.

        A node in several sets splits every batch, so it would otherwise limit the whole cluster.
        """
        state = self._state
        separate = [lane for lane in self._lanes if all(state.held[node] == state.held[lane[0]] for node in lane)]
        nodes = {node for lane in separate for node in lane}
        overlapping = [partition for partition in self._order if nodes.isdisjoint(state.holders[partition])]
        receivers = [lane for lane in separate for _ in range(floor(state.load(lane[0]) * _LANE_SURPLUS))]
        movable = [partition for partition in overlapping if partition % self._stride]

        def priority(lane: _Nodes, partition: int) -> tuple[Fraction, int]:
            load = sum((state.load(node) / self._shares[node] for node in state.holders[partition]), Fraction())
            return load, sum(node in lane for node in self._before[partition])

        for lane in receivers[: min(floor(len(overlapping) * _RELIEF), len(movable))]:
            movable.remove(partition := max(movable, key=partial(priority, lane)))
            self._reassign(partition, lane)

    def _save_moves(self) -> None:
        """Let changed partitions swap their nodes while that saves moves. Heads swap only with each other."""
        holders, before = self._state.holders, [set(nodes) for nodes in self._before]

        def kept(partition: int, other: int) -> int:
            return len(before[partition].intersection(holders[other]))

        has_swapped = True
        while has_swapped:
            has_swapped = False
            changed = [partition for partition in self._order if before[partition] != set(holders[partition])]
            for one, other in combinations(changed[:_MAX_SWAPPED], 2):
                is_same_kind = (one % self._stride == 0) == (other % self._stride == 0)
                if is_same_kind and kept(one, other) + kept(other, one) > kept(one, one) + kept(other, other):
                    nodes, has_swapped = list(holders[one]), True
                    self._reassign(one, list(holders[other]))
                    self._reassign(other, nodes)

    def _reassign(self, partition: int, nodes: Sequence[int]) -> None:
        for node in list(self._state.holders[partition]):
            self._state.drop(partition, node)
        for node in nodes:
            self._state.add(partition, node)


def _rounded(shares: Sequence[Fraction], total: int, previous: Sequence[int] = ()) -> list[int]:
    """Round ``shares`` to integers that sum to ``total``.

    The shares whose ``previous`` counts were higher are rounded up first, and then those with the largest remainders.
    """
    counts = [floor(share) for share in shares]
    were_higher = {at for at, count in enumerate(previous) if count > shares[at] > counts[at]}
    order = sorted(range(len(shares)), key=lambda at: (at not in were_higher, counts[at] - shares[at]))
    for at in order[: total - sum(counts)]:
        counts[at] += 1
    return counts
