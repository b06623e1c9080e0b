"""Keyspaces whose keys are placed by hash tag or in a single partition."""

import pytest

from kvbus.client.machine.routing import RoutingTable
from kvbus.core.keyspace import Keyspace, partition_of_key
from kvbus.core.locator import Locator
from kvbus.core.placement.tags import prefix_tag, tag_of
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.worlds import settled_world

TAGS = {
    b"{anna}/cart": b"anna", b"cart/{anna}": b"anna", b"anna": b"anna", b"{}x": b"{}x", b"{}{a}": b"{}{a}",
    b"a{b": b"a{b", b"}a{b": b"}a{b", b"{{a}}": b"{a", b"{a}{b}": b"a",
}  # fmt: skip


def test_tags_follow_the_rule_of_redis():
    assert {key: tag_of("tags", key) for key in TAGS} == TAGS
    assert [tag_of("keys", key) for key in TAGS] == list(TAGS)
    assert {tag_of("one", key) for key in TAGS} == {b""}
    assert [prefix_tag("tags", prefix) for prefix in (b"", b"{an", b"{}", b"x{an}")] == [None, None, None, b"an"]


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("placement", ["tags", "one"])
def test_client_and_node_compute_the_same_partition(mode, placement):
    world = settled_world(5, seed=1, partitions=8, raft_groups=8)
    assert ask(world, "n1", "admin.keyspace", name="shop", mode=mode, placement=placement)["ok"]
    world.timeline.run(5)
    assert ask(world, "n2", "hello", v=1)["keyspaces"]["shop"]["placement"] == placement
    table = RoutingTable.from_reply(ask(world, "n2", "topology"))
    locator = Locator(world.topology, Keyspace(name="shop", placement=placement))
    client = world.client(keyspace="shop")
    for key, engine_key in zip(TAGS, locator.engine_keys(list(TAGS)), strict=True):
        assert partition_of_key(engine_key) == world.partition_of("shop", key)
        replicas = table.groups[table.group_of("shop", key)]
        assert sorted(table.members[address].name for address in replicas) == sorted(world.owners("shop", key))
        client.put(key, key)
        assert client.get(key).values == [key]
    assert len({world.partition_of("shop", key) for key in (b"{anna}/cart", b"cart/{anna}", b"anna")}) == 1


def test_placement_is_permanent():
    world = settled_world(3, seed=1, partitions=4)
    assert ask(world, "n1", "admin.keyspace", name="plain", placement="keys")["ok"]
    assert ask(world, "n1", "admin.keyspace", name="shop", placement="tags")["ok"]
    assert ask(world, "n1", "admin.keyspace", name="shop", r=1)["ok"]
    assert ask(world, "n1", "topology")["placements"] == {"shop": "tags"}
    for name in ("shop", "default"):
        assert "permanent" in refusal(ask(world, "n1", "admin.keyspace", name=name, placement="one"))[1]
    assert "keys, tags" in refusal(ask(world, "n1", "admin.keyspace", name="other", placement="hash"))[1]
