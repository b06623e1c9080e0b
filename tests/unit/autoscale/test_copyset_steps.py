"""The autoscaler resizes a cluster with copysets by whole replica sets."""

from collections import Counter
from dataclasses import replace
from itertools import groupby

import pytest

from kvbus.core.placement.copysets import place_copysets
from kvbus.core.placement.table import PlacedNode
from tests.unit.autoscale.fake_cluster import PROVIDERS, RULES, FakeCluster, by_command, controller


class CopysetWorld(FakeCluster):
    def observe(self):
        return replace(super().observe(), copysets=True)


def resting_sizes(cluster, steps, traffic):
    """Run under steady traffic, and return the initial size and the sizes at which no resize was in progress."""
    cluster.traffic, sizes = traffic, [len(cluster.current)]
    for _ in range(200):
        if steps.reconcile().cause in ("pause", "on target", "at min", "at max"):
            sizes.append(len(cluster.current))
        cluster.go_on()
    return [size for size, _ in groupby(sizes)]


@PROVIDERS
def test_the_cluster_rests_only_at_multiples_of_the_replication_factor(make, monkeypatch):
    cluster = CopysetWorld()
    steps = controller(cluster, make(cluster, monkeypatch)(), rules=replace(RULES, max=12))
    assert resting_sizes(cluster, steps, 1.9) == [3, 6]
    # Four nodes would be enough for this traffic, but three would not.
    assert resting_sizes(cluster, steps, 1.6) == [6]
    assert resting_sizes(cluster, steps, 3.7) == [6, 9]
    assert resting_sizes(cluster, steps, 1.0) == [9, 6, 3]


def test_min_and_max_limit_a_resize(monkeypatch):
    cluster = CopysetWorld()
    steps = controller(cluster, by_command(cluster, monkeypatch)(), rules=replace(RULES, min=4, max=8))
    assert resting_sizes(cluster, steps, 1.0) == [3, 4]
    assert resting_sizes(cluster, steps, 9.0) == [4, 8]
    assert resting_sizes(cluster, steps, 1.0) == [8, 4]


@pytest.mark.parametrize("racks", [1, 3])
def test_each_resize_relieves_the_busiest_node_and_leaves_it_in_one_replica_set(racks):
    rules, table, busiest, goal = replace(RULES, max=18, stride=3), None, 65, 3
    for size in range(3, 19):
        members = [PlacedNode(name=f"n{number}", rack=f"r{number % racks}") for number in range(size)]
        table = place_copysets(table, members, partitions=64, replicas=3, raft_groups=8)
        if size == goal:
            most = max(Counter(name for row in table for name in row).values())
            assert most < busiest
            assert sum(map(len, set(map(frozenset, table)))) == size
            busiest, goal = most, rules.next_size(size, 1)
    assert busiest == 11
