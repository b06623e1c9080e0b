"""The placement algorithm, ``place(previous, members)``, which assigns the replicas of each partition to nodes.

The rules are, in order of priority:

1. Each partition has N distinct nodes, or all nodes if there are fewer than N. Each data centre holds the number of
   replicas that is configured for it.
2. The replicas are in distinct racks if there are enough racks, and are otherwise spread as evenly as possible.
3. When a node joins, only that node receives replicas. When a node leaves, only its replicas move.
4. Load is bounded. A node holds at most max(⌈share⌉, ⌊1.10·share⌋) replicas, where the share follows from its weight.
   If rules 1 and 2 make that infeasible, the bound is the proven optimum. :mod:`kvbus.core.placement.load_bound`
   explains both, and :func:`load_bounds` returns them. Rule 3 can force a violation when all valid targets for a
   removed node's replica are full. The node with the lowest ratio of load to share then takes the replica, and the
   next call with the same members restores the bound.
5. Each node is first in a proportional number of preference lists (:mod:`kvbus.core.placement.preference`).

The initial placement (``previous is None``) walks the ring clockwise from each partition and skips nodes that have
reached their quota. Later tables start from the previous one. A new node receives ⌊share⌋ replicas, or up to 1.2 times
that number if this is needed to bring the others within their bounds. A member that held no replicas counts as new. If
nodes join while others leave, the new nodes take over the replicas of the leaving ones, and the next call with the same
members balances the rest. If only weights, racks or replication factors change, the algorithm moves as few replicas as
it needs to bring every node between ⌊0.9·share⌋ and its bound.

The result is deterministic. It depends neither on the order of ``members`` nor on the process's hash seed.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import pairwise
from math import ceil, floor, inf, lcm

from kvbus.core.placement.assignment import Assignment, allow_all
from kvbus.core.placement.load_bound import LoadPlan, RackRule, load_plan, rack_rule
from kvbus.core.placement.preference import balance_first_replicas
from kvbus.core.placement.ring import Ring, partition_position, partition_shift
from kvbus.core.types import Partition

Table = tuple[tuple[str, ...], ...]
"""The names of each partition's replicas, in preference order."""

MIN_SHARE_RATIO = Fraction(9, 10)
MAX_NEW_NODE_RATIO = Fraction(12, 10)


@dataclass(frozen=True, kw_only=True, slots=True)
class PlacedNode:
    """A node that may hold replicas. ``weight`` is positive and gives its capacity relative to the other nodes."""

    name: str
    dc: str = "dc1"
    rack: str = "r1"
    weight: float = 1.0


@dataclass(frozen=True, slots=True)
class LoadBound:
    """A node's weighted share of all replicas, its fairest share under the rack rule, and its load bound."""

    share: float
    ruled_share: float
    bound: int


def place(
    previous: Table | None, members: Sequence[PlacedNode], *, partitions: int, replicas: int | Mapping[str, int]
) -> Table:
    """Assign the replicas of every partition to members, following the rules in the module docstring.

    ``replicas`` is either the replication factor of the whole cluster or a mapping with one for each data centre. A
    data centre that is not in the mapping holds no replicas.

    Raises:
        ValueError: A setting is invalid, two members have the same name, or ``previous`` has a different number of
            partitions.
    """
    groups = placement_groups(members, partitions, replicas)
    if previous is not None and len(previous) != partitions:
        raise ValueError(
            f"the previous table has {len(previous)} partitions, not {partitions}: their number cannot be changed"
        )
    names = [name for group in groups for name in group.names]
    number = {name: index for index, name in enumerate(names)}
    before = dict.fromkeys(name for row in previous or () for name in row)
    orders: list[list[int]] = [[] for _ in range(partitions)]
    for group in groups:
        assignment = _GroupPlacement(group, previous, partitions).run(is_same=before.keys() == number.keys())
        for partition, holders in enumerate(assignment.holders):
            orders[partition] += [number[group.names[node]] for node in holders]
    if previous is not None:
        for partition, order in enumerate(orders):
            rank = {name: index for index, name in enumerate(previous[partition])}
            order.sort(key=lambda node: rank.get(names[node], len(rank)))
    balance_first_replicas(orders, len(names))
    return tuple(tuple(names[node] for node in order) for order in orders)


def load_bounds(
    members: Sequence[PlacedNode], *, partitions: int, replicas: int | Mapping[str, int]
) -> dict[str, LoadBound]:
    """Return the share and the bound of each member that holds replicas, by name.

    Raises:
        ValueError: A setting is invalid, or two members have the same name.
    """
    return {
        name: LoadBound(float(group.plan.shares[node]), float(group.plan.ruled_shares[node]), group.plan.bounds[node])
        for group in placement_groups(members, partitions, replicas)
        for node, name in enumerate(group.names)
    }


@dataclass(frozen=True, slots=True)
class Group:
    """The members that share N replicas of each partition, sorted by name. ``racks`` and ``plan`` use this order."""

    names: tuple[str, ...]
    weights: tuple[int, ...]
    racks: tuple[int, ...]
    rule: RackRule
    replicas: int
    plan: LoadPlan


def placement_groups(members: Sequence[PlacedNode], partitions: int, replicas: int | Mapping[str, int]) -> list[Group]:
    partition_shift(partitions)
    ordered = sorted(members, key=lambda member: member.name)
    for member, following in pairwise(ordered):
        if member.name == following.name:
            raise ValueError(f"two members are called {member.name!r}: give each node a name of its own")
    for member in ordered:
        if not 0 < member.weight < inf:
            raise ValueError(
                f"weight = {member.weight} of {member.name!r}: use a positive number, 1.0 for a typical node"
            )
    if isinstance(replicas, int):
        requested = [(ordered, replicas)]
    else:
        requested = [([member for member in ordered if member.dc == dc], replicas[dc]) for dc in sorted(replicas)]
    if any(count < 1 for _, count in requested):
        raise ValueError(f"replicas = {replicas}: use at least 1, and omit data centres that should hold no replicas")
    groups = [_group(node_partitions, partitions, count) for node_partitions, count in requested if node_partitions]
    if not groups:
        raise ValueError("no member may hold a replica: name a data centre in replicas that has members")
    return groups


def _group(members: Sequence[PlacedNode], partitions: int, replicas: int) -> Group:
    exact = [Fraction(str(member.weight)) for member in members]
    scale = lcm(*(weight.denominator for weight in exact))
    weights = tuple(int(weight * scale) for weight in exact)
    locations = sorted(dict.fromkeys((member.dc, member.rack) for member in members))
    racks = tuple(locations.index((member.dc, member.rack)) for member in members)
    count = min(replicas, len(members))
    rule = rack_rule([racks.count(rack) for rack in range(len(locations))], count)
    plan = load_plan(weights, racks, rule, partitions, count)
    return Group(tuple(member.name for member in members), weights, racks, rule, count, plan)


class _GroupPlacement:
    """The placement of one group: evict misplaced replicas, fill open slots, then load new nodes or rebalance.

    A replica is *fresh* if this call placed it. Only fresh replicas may be moved while open slots are filled.
    """

    def __init__(self, group: Group, previous: Table | None, partitions: int) -> None:
        self._group = group
        self._plan = group.plan
        self._partitions = partitions
        self._count = len(group.names)
        self._ring = Ring(dict(zip(group.names, group.weights, strict=True)))
        self._state = Assignment(partitions, group.replicas, group.racks, group.rule)
        number = {name: node for node, name in enumerate(group.names)}
        self._before: list[dict[int, None]] = [
            {number[name]: None for name in names if name in number} for names in previous or [()] * partitions
        ]
        self._number = number

    def run(self, *, is_same: bool) -> Assignment:
        """Return the finished assignment. ``is_same`` is True if no node joins or leaves in any group."""
        for partition, nodes in enumerate(self._before):
            for node in nodes:
                self._state.add(partition, node)
        newcomers = [node for node in range(self._count) if not self._state.held[node]]
        is_short = any(self._state.open_slots(partition) > 0 for partition in range(self._partitions))
        self._evict()
        self._fill()
        if newcomers and not is_short:
            self._load_newcomers(newcomers)
        elif is_same:
            self._rebalance()
        return self._state

    def _surplus(self, node: int) -> Fraction:
        return self._state.load(node) - self._plan.ruled_shares[node]

    def _is_fresh(self, partition: int, node: int) -> bool:
        return node not in self._before[partition]

    def _evict(self) -> None:
        for partition in range(self._partitions):
            while nodes := self._state.misplaced(partition):
                self._state.drop(partition, max(nodes, key=lambda node: (self._surplus(node), node)))

    def _fill(self) -> None:
        """Fill the open slots, one per partition in turn.

        A slot goes to the next node on the ring that is below its quota. If no such node may take the slot, fresh
        replicas are moved along an augmenting path to make room.
        """
        walks: dict[int, list[int]] = {}
        while waiting := [part for part in range(self._partitions) if self._state.open_slots(part)]:
            for partition in waiting:
                if partition not in walks:
                    position = partition_position(Partition(partition), self._partitions)
                    walks[partition] = [self._number[name] for name in self._ring.walk(position)]
                if self._fill_by_walk(partition, walks[partition]):
                    continue
                if not self._state.fill(partition, self._plan.quotas, self._is_fresh):
                    self._fill_beyond_quotas(partition)
        self._order_by_walk(walks)

    def _fill_by_walk(self, partition: int, walk: Sequence[int]) -> bool:
        for node in walk:
            if self._state.load(node) < self._plan.quotas[node] and self._state.may_fill(partition, node):
                self._state.add(partition, node)
                return True
        return False

    def _fill_beyond_quotas(self, partition: int) -> None:
        """Fill a slot of ``partition`` by exceeding a node's quota.

        Prefer a node that stays within its tolerance and its bound, and then the node with the lowest ratio of load to
        share.
        """
        plan = self._plan

        def cost(node: int) -> tuple[bool, bool, Fraction, int]:
            load = self._state.load(node) + 1
            return load > plan.tolerances[node], load > plan.bounds[node], load / plan.shares[node], node

        target = min(self._state.reachable_nodes(partition, self._is_fresh), key=cost)
        limits = [0] * self._count
        limits[target] = self._state.load(target) + 1
        self._state.fill(partition, limits, self._is_fresh)

    def _order_by_walk(self, walks: Mapping[int, Sequence[int]]) -> None:
        """Order the fresh replicas after the existing ones, in the order of the ring walk."""
        for partition, walk in walks.items():
            rank = {node: index for index, node in enumerate(walk)}
            before, holders = self._before[partition], self._state.holders[partition]
            retained = [node for node in before if node in holders]
            added = sorted((node for node in holders if node not in before), key=rank.__getitem__)
            self._state.holders[partition] = dict.fromkeys(retained + added)

    def _load_newcomers(self, newcomers: Sequence[int]) -> None:
        """Give each new node its share from the most overloaded nodes, then bring the old nodes within their bounds."""
        arrived = dict.fromkeys(newcomers)
        plan = self._plan
        max_loads = [self._partitions] * self._count
        for node in newcomers:
            fair = max(1, floor(plan.ruled_shares[node]))
            self._move_to_newcomer(node, min(plan.bounds[node], fair), arrived)
            max_loads[node] = floor(MAX_NEW_NODE_RATIO * fair)
        self._relieve_by_newcomers(arrived, max_loads)

    def _relieve_by_newcomers(self, arrived: Mapping[int, None], max_loads: Sequence[int]) -> None:
        """Move replicas to new nodes, up to ``max_loads``, until all bounds hold or the top load ratio is minimal."""
        plan, state = self._plan, self._state
        normal_limits = [min(pair) for pair in zip(plan.bounds, max_loads, strict=True)]

        def may_accept(partition: int, node: int) -> bool:
            return node in arrived or node in self._before[partition]

        overloaded = [node for node in range(self._count) if state.load(node) > plan.bounds[node]]
        while overloaded:
            node = max(overloaded, key=lambda node: (state.load(node) / plan.shares[node], node))
            ratio = state.load(node) / plan.shares[node]
            limits = [
                min(max_loads[other], max(plan.tolerances[other], ceil(ratio * plan.shares[other]) - 1))
                for other in range(self._count)
            ]
            is_improved = state.relieve([node], normal_limits, allow_all, may_accept) or (
                state.load(node) > plan.tolerances[node] and state.relieve([node], limits, allow_all, may_accept)
            )
            if not is_improved or state.load(node) <= plan.bounds[node]:
                overloaded.remove(node)

    def _move_to_newcomer(self, newcomer: int, target: int, arrived: Mapping[int, None]) -> None:
        nearest = sorted(
            range(self._partitions),
            key=lambda part: self._ring.distance(
                partition_position(Partition(part), self._partitions), self._group.names[newcomer]
            ),
        )
        rank = {partition: index for index, partition in enumerate(nearest)}
        sources = [node for node in range(self._count) if node not in arrived]
        while sources and self._state.load(newcomer) < target:
            source = max(sources, key=lambda node: (self._surplus(node), node))
            if self._surplus(source) <= self._surplus(newcomer) + 1:
                return
            offers = [part for part in self._state.held[source] if self._state.may_replace(part, source, newcomer)]
            if not offers:
                sources.remove(source)
                continue
            partition = min(offers, key=rank.__getitem__)
            self._state.drop(partition, source)
            self._state.add(partition, newcomer)

    def _rebalance(self) -> None:
        plan, state = self._plan, self._state
        for node in range(self._count):
            while state.load(node) > plan.bounds[node]:
                is_relieved = state.relieve([node], plan.quotas, allow_all, allow_all)
                assert is_relieved, "the quotas make a legal table, so a path to it exists"
        for node in range(self._count):
            min_load = min(plan.quotas[node], floor(plan.ruled_shares[node] * MIN_SHARE_RATIO))
            limits = [0] * self._count
            limits[node] = min_load
            while state.load(node) < min_load:
                spare = [source for source in range(self._count) if state.load(source) > plan.quotas[source]]
                spare.sort(key=self._surplus, reverse=True)
                is_relieved = state.relieve(spare, limits, allow_all, allow_all)
                assert is_relieved, "the quotas make a legal table, so a path to it exists"
