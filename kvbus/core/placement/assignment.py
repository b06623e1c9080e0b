"""The assignment of replicas to nodes. The placement algorithm modifies it along augmenting paths.

Nodes, racks and partitions are numbered within one *group*, which is a data centre or the whole cluster (see
``load_bound``). A *slot* is the place for one replica of a partition. Every state satisfies two rules. A partition has
at most N distinct nodes. Each rack holds between a minimum (its *floor*) and a maximum (its *ceiling*) of the
partition's replicas. A rack may be below its floor if the partition has enough unfilled slots to make up for that.

Paths are searched in the residual graph of the flow *partition → (partition, rack) → node*. The search is therefore
exact: if it finds no path, no sequence of permitted moves exists.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence

from kvbus.core.placement.load_bound import RackRule

Rule = Callable[[int, int], bool]
"""A predicate ``(partition, node) -> bool`` for whether the node may release, or receive, that replica."""


def allow_all(partition: int, node: int) -> bool:
    return True


class Assignment:
    """The replica assignment of one group.

    ``holders[partition]`` lists the partition's nodes in the order they were added, and ``held[node]`` lists the node's
    partitions.

    Args:
        replicas: The replication factor N.
        racks: The rack of each node.
        rule: The floor and the ceiling of each rack.
    """

    def __init__(self, partitions: int, replicas: int, racks: Sequence[int], rule: RackRule) -> None:
        self.holders: list[dict[int, None]] = [{} for _ in range(partitions)]
        self.held: list[dict[int, None]] = [{} for _ in racks]
        self._replicas = replicas
        self._racks = racks
        self._rule = rule
        self._rack_count = len(rule.floors)
        self._counts = [[0] * self._rack_count for _ in range(partitions)]
        self._any_floor = any(rule.floors)

    def load(self, node: int) -> int:
        """Return the number of replicas that ``node`` holds."""
        return len(self.held[node])

    def open_slots(self, partition: int) -> int:
        """Return how many replicas ``partition`` lacks."""
        return self._replicas - len(self.holders[partition])

    def add(self, partition: int, node: int) -> None:
        """Assign a replica of ``partition`` to ``node``, which must not have one already."""
        self.holders[partition][node] = None
        self.held[node][partition] = None
        self._counts[partition][self._racks[node]] += 1

    def drop(self, partition: int, node: int) -> None:
        """Remove the replica of ``partition`` from ``node``."""
        del self.holders[partition][node]
        del self.held[node][partition]
        self._counts[partition][self._racks[node]] -= 1

    def may_fill(self, partition: int, node: int) -> bool:
        """Return whether ``node`` may fill an open slot of ``partition``."""
        return node not in self.holders[partition] and self._rack_may_fill(partition, self._racks[node])

    def may_replace(self, partition: int, source: int, target: int) -> bool:
        """Return whether the replica of ``partition`` may move from node ``source`` to node ``target``."""
        return target not in self.holders[partition] and self._may_swap(
            partition, self._racks[source], self._racks[target]
        )

    def misplaced(self, partition: int) -> list[int]:
        """Return the nodes in racks that hold too many replicas of ``partition``.

        If the result is not empty, one of these nodes must give up its replica.
        """
        counts, floors, ceilings = self._counts[partition], self._rule.floors, self._rule.ceilings
        excess = max(counts[rack] - ceilings[rack] for rack in range(self._rack_count))
        if excess > 0:
            bad = [counts[rack] - ceilings[rack] == excess for rack in range(self._rack_count)]
        elif self.open_slots(partition) < self._deficit(partition):
            spare = max(counts[rack] - floors[rack] for rack in range(self._rack_count))
            bad = [counts[rack] - floors[rack] == spare for rack in range(self._rack_count)]
        else:
            return []
        return [node for node in self.holders[partition] if bad[self._racks[node]]]

    def fill(self, partition: int, limits: Sequence[int], may_release: Rule) -> bool:
        """Fill an open slot of ``partition``, moving replicas as ``may_release`` allows. Return False if impossible."""
        return self._augment([self._partition_vertex(partition)], limits, may_release, allow_all)

    def relieve(self, nodes: Iterable[int], limits: Sequence[int], may_release: Rule, may_accept: Rule) -> bool:
        """Move replicas so that one of ``nodes`` holds one fewer and a node below its limit holds one more.

        Return False if that is impossible.
        """
        return self._augment(list(nodes), limits, may_release, may_accept)

    def reachable_nodes(self, partition: int, may_release: Rule) -> list[int]:
        """Return the nodes that could absorb the additional load of one more replica of ``partition``."""
        _, parents = self._search([self._partition_vertex(partition)], [0] * len(self.held), may_release, allow_all)
        return [vertex for vertex in parents if vertex < len(self.held)]

    def _partition_vertex(self, partition: int) -> int:
        return len(self.held) + partition

    def _slot_vertex(self, partition: int, rack: int) -> int:
        return len(self.held) + len(self.holders) + partition * self._rack_count + rack

    def _deficit(self, partition: int) -> int:
        if not self._any_floor:
            return 0
        counts = self._counts[partition]
        return sum(floor - count for floor, count in zip(self._rule.floors, counts, strict=True) if count < floor)

    def _rack_may_fill(self, partition: int, rack: int) -> bool:
        count = self._counts[partition][rack]
        if count >= self._rule.ceilings[rack]:
            return False
        return count < self._rule.floors[rack] or self.open_slots(partition) > self._deficit(partition)

    def _may_swap(self, partition: int, source: int, target: int) -> bool:
        counts = self._counts[partition]
        return source == target or (
            counts[source] > self._rule.floors[source] and counts[target] < self._rule.ceilings[target]
        )

    def _augment(self, starts: Sequence[int], limits: Sequence[int], may_release: Rule, may_accept: Rule) -> bool:
        end, parents = self._search(starts, limits, may_release, may_accept)
        if end is None:
            return False
        path = [end]
        while (parent := parents[path[-1]]) is not None:
            path.append(parent)
        path.reverse()
        first_slot = self._slot_vertex(0, 0)
        changes: list[tuple[int, int | None, int]] = []
        source: int | None = None
        partition = 0
        for vertex in path:
            if vertex >= first_slot:
                partition = (vertex - first_slot) // self._rack_count
            elif vertex < len(self.held):
                if vertex != path[0]:
                    changes.append((partition, source, vertex))
                source = vertex
        for partition, source, _ in changes:
            if source is not None:
                self.drop(partition, source)
        for partition, _, target in changes:
            self.add(partition, target)
        return True

    def _search(
        self, starts: Sequence[int], limits: Sequence[int], may_release: Rule, may_accept: Rule
    ) -> tuple[int | None, dict[int, int | None]]:
        """Search breadth-first for a node below its limit. Return that node and the parent of every visited vertex."""
        parents: dict[int, int | None] = dict.fromkeys(starts)
        unseen: list[list[int]] = [[] for _ in range(self._rack_count)]
        for node, rack in enumerate(self._racks):
            if node not in parents:
                unseen[rack].append(node)
        queue = deque(starts)
        first_part, first_slot = self._partition_vertex(0), self._slot_vertex(0, 0)
        while queue:
            vertex = queue.popleft()
            if vertex < first_part:
                targets: Iterator[int] = self._releasable_slots(vertex, may_release)
            elif vertex < first_slot:
                targets = self._racks_open(vertex - first_part, is_start=parents[vertex] is None)
            else:
                partition, rack = divmod(vertex - first_slot, self._rack_count)
                targets = self._slot_targets(partition, rack, unseen[rack], may_accept)
            for target in targets:
                if target in parents:
                    continue
                parents[target] = vertex
                if target < first_part and len(self.held[target]) < limits[target]:
                    return target, parents
                queue.append(target)
        return None, parents

    def _releasable_slots(self, node: int, may_release: Rule) -> Iterator[int]:
        for partition in self.held[node]:
            if may_release(partition, node):
                yield self._slot_vertex(partition, self._racks[node])

    def _racks_open(self, partition: int, *, is_start: bool) -> Iterator[int]:
        counts, ceilings = self._counts[partition], self._rule.ceilings
        for rack in range(self._rack_count):
            if self._rack_may_fill(partition, rack) if is_start else counts[rack] < ceilings[rack]:
                yield self._slot_vertex(partition, rack)

    def _slot_targets(self, partition: int, rack: int, unseen: list[int], may_accept: Rule) -> Iterator[int]:
        """Yield the nodes in ``rack`` that may receive a replica of ``partition``, and remove them from ``unseen``.

        The partition's vertex is yielded last if the rack is above its floor.
        """
        holders = self.holders[partition]
        taken = [node for node in unseen if node not in holders and may_accept(partition, node)]
        if taken:
            unseen[:] = [node for node in unseen if node in holders or not may_accept(partition, node)]
            yield from taken
        if self._counts[partition][rack] > self._rule.floors[rack]:
            yield self._partition_vertex(partition)
