"""A cluster that starts with one node grows to its configured replication factor while it serves requests."""

from functools import partial

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.features import FEATURES
from kvbus.sim.world import World, address_of
from tests.sim.support.worlds import settled_world


def has_member(world: World, name: str) -> bool:
    return name in world.members()


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_one_node_cluster_grows_beyond_its_replication_factor(mode: str) -> None:
    keyspace = Keyspace(name="default", mode=mode, n=3, r=2, w=2)
    world = settled_world(1, seed=3, partitions=8, replicas=3, grows=True, keyspaces={"default": keyspace})
    client = world.client()
    for copies, name in ((2, "n2"), (3, "n3"), (3, "n4")):
        world.join(name)
        world.timeline.run(20.0, until=partial(has_member, world, name))
        for number in range(60):
            client.put(b"%d" % (number % 7), b"%d %s" % (number, name.encode()))
            assert client.get(b"%d" % (number % 7)).values == [b"%d %s" % (number, name.encode())]
            world.timeline.run(0.1)
        world.timeline.run(30.0, until=lambda: not world.is_rebalancing())
        assert {len(row) for row in world.topology.owners} == {copies}
    held = [sum(node in row for row in world.topology.owners) for node in range(4)]
    assert held == [6, 6, 6, 6]


def world_whose_new_member_has_not_started() -> World:
    world = settled_world(1, seed=3, partitions=8, replicas=3, grows=True)
    fields = {"name": "n2", "client": address_of("n2"), "peer": "n2", "gossip": "n2", "voter": "2" * 32}
    world.change_members("admin.join", {**fields, "features": list(FEATURES)})
    world.timeline.run(5.0, until=partial(has_member, world, "n2"))
    assert world.members() == ["n1", "n2"]
    return world


def test_a_member_that_has_not_started_has_a_name() -> None:
    world = world_whose_new_member_has_not_started()
    assert world.name_of(world.topology.index["n2"]) == "n2"
