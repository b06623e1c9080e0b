"""A cluster that starts with one node grows to its configured replication factor while it serves requests."""

from __future__ import annotations

from functools import partial

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.sim.world import World


def has_member(world: World, name: str) -> bool:
    return name in world.members()


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_one_node_cluster_grows_beyond_its_replication_factor(mode: str) -> None:
    keyspace = Keyspace(name="default", mode=mode, n=3, r=2, w=2)
    world = World(1, seed=3, partitions=8, replicas=3, grows=True, keyspaces={"default": keyspace})
    world.settle()
    client = world.client()
    for copies, name in ((2, "n2"), (3, "n3"), (3, "n4")):
        world.join(name)
        world.timeline.run(20.0, until=partial(has_member, world, name))
        for number in range(60):
            client.put(b"%d" % (number % 7), b"%d %s" % (number, name.encode()))
            assert client.get(b"%d" % (number % 7)).values == [b"%d %s" % (number, name.encode())]
            world.timeline.run(0.1)
        world.timeline.run(30.0, until=lambda: not world.is_moving())
        assert {len(row) for row in world.topology.owners} == {copies}
    held = [sum(node in row for row in world.topology.owners) for node in range(4)]
    assert held == [6, 6, 6, 6]
