"""A simulated cluster with one Raft group."""

from typing import Any, cast

from kvbus.consensus.group import Group
from kvbus.plugins import mode_plugin
from tests.sim.support.bench import Bench


def one_group(nodes: int = 3) -> tuple[Bench, list[int]]:
    """Return a cluster and a list of its nodes that starts with the leader."""
    world = Bench(nodes, replicas=nodes, plugin=mode_plugin("cp"), partitions=2)
    world.time.run(5)
    assert world.ask(0, "put", key=b"k", value=b"old")["ok"]
    world.time.run(1)
    return world, sorted(range(nodes), key=lambda node: group_at(world, node).leader_state is None)


def group_at(world: Bench, node: int) -> Group:
    return cast("Group", cast("Any", world.nodes[node]).modes["cp"].groups[0])
