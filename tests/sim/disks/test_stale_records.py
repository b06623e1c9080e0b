"""A rolled-back node is rebuilt like an empty one, unless its records may be needed."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.sim.disk import MemoryDisk
from kvbus.torture.swarm.clocks import WrongClocks
from tests.sim.support.node_requests import order
from tests.sim.support.rollback_matrix import KEYS, await_ready, restart
from tests.sim.support.worlds import settled_world

COLLECTION_SECONDS = 25


def deleting_cluster(nodes=3):
    world = settled_world(nodes, seed=1, partitions=8, tombstone_grace_seconds=4)
    await_ready(world)
    return world


def delete_after_image(world):
    """Return an image of n1 with ``KEYS``, which are then deleted and collected. The first key is written again."""
    with world.client("n2") as client:
        client.put_many(dict.fromkeys([*KEYS, b"kept"], b"old"), cl="all", raise_on_error=True)
        image = world.take_image("n1")
        client.delete_many(KEYS, raise_on_error=True)
        world.timeline.run(COLLECTION_SECONDS)
        assert world.processes["n2"].metrics.collected_keys_total == len(KEYS)
        client.put(KEYS[0], b"written again")
    return image


def test_rolled_back_node_keeps_its_own_new_writes_but_revives_no_deleted_key():
    world = deleting_cluster()
    image = delete_after_image(world)
    world.partition("n1")
    world.roll_back("n1", image)
    world.timeline.run(3)
    with world.client("n1") as client:
        client.put(b"alone", b"new")
        client.put(KEYS[1], b"sibling", ctx=b"")
        assert client.touch(b"kept", ttl_ms=3_600_000)
    world.timeline.run(6)
    restart(world, "n1")
    world.heal()
    world.timeline.run(3)
    await_ready(world)
    world.timeline.run(5)
    world.kill("n1")
    with world.client("n2") as client:
        found = dict(zip(KEYS, (reply.values for reply in client.get_many(KEYS)), strict=True))
        assert found == {**{key: [] for key in KEYS}, KEYS[0]: [b"written again"], KEYS[1]: [b"sibling"]}
        assert client.get(b"alone").values == [b"new"]
        assert client.get(b"kept", with_ttl=True).ttl_ms is not None


@pytest.mark.parametrize("restarted", [(), ("n1", "n1"), ("n2", "n3")], ids=["nobody", "the node", "its peers"])
def test_image_from_before_the_node_had_met_all_members_revives_no_deleted_key(restarted):
    world = deleting_cluster()
    world.kill("n3")
    restart(world, "n1")
    world.timeline.run(5)
    world.client("n1").put_many(dict.fromkeys(KEYS, b"old"))
    image = world.take_image("n1")
    world.start("n3")
    await_ready(world)
    world.client("n2").delete_many(KEYS)
    world.timeline.run(COLLECTION_SECONDS)
    assert world.processes["n2"].metrics.collected_keys_total == len(KEYS)
    if "n1" not in restarted:
        world.partition("n1")
    for name in restarted:
        restart(world, name)
        world.timeline.run(3)
    world.partition("n1")
    world.roll_back("n1", image)
    world.timeline.run(3)
    world.client("n1").put(b"alone", b"new")
    world.timeline.run(6)
    restart(world, "n1")
    world.heal()
    world.timeline.run(3)
    await_ready(world)
    replies = world.client("n2").get_many([b"alone", *KEYS], cl="all")
    assert [reply.values for reply in replies] == [[b"new"]] + [[]] * len(KEYS)


@pytest.mark.parametrize("hours", [(0, -48, 0), (48, 0, 0)], ids=["behind at a restart", "ahead at the rollback"])
def test_rolled_back_node_keeps_its_own_new_writes_whatever_its_clock_shows(hours):
    world = deleting_cluster()
    image, clocks = delete_after_image(world), WrongClocks(world)
    at_rollback, at_write, at_rebuild = (each * 3_600_000 for each in hours)
    world.partition("n1")
    clocks.shift("n1", at_rollback)
    world.roll_back("n1", image)
    world.timeline.run(1)
    clocks.shift("n1", at_write)
    restart(world, "n1")
    world.timeline.run(3)
    world.client("n1").put(b"alone", b"new")
    clocks.shift("n1", at_rebuild)
    world.timeline.run(6)
    world.heal()
    world.timeline.run(3)
    await_ready(world)
    replies = world.client("n2").get_many([b"alone", KEYS[1]], cl="all")
    assert [reply.values for reply in replies] == [[b"new"], []]


def test_write_through_a_rolled_back_node_spreads_no_stale_sibling():
    world = deleting_cluster()
    image = delete_after_image(world)
    # The node cannot compare its records while an owner is down.
    world.kill("n3")
    world.roll_back("n1", image)
    world.timeline.run(8)
    world.client("n1").put(KEYS[1], b"new", ctx=b"")
    assert [reply.values for reply in world.client("n2").get_many(KEYS[1:3])] == [[b"new"], []]


def test_rolled_back_node_keeps_its_records_if_another_owner_is_rebuilding():
    world = deleting_cluster()
    world.kill("n3")
    world.client("n1").put(b"rare", b"value")
    image = world.take_image("n1")
    world.client("n1").put(b"later", b"value")
    world.timeline.run(6)
    world.roll_back("n1", image)
    world.timeline.run(3)
    assert world.processes["n1"].node.stats()["rolled_back"]
    # The image now has the only replica of the key, because n3 has missed it.
    world.skip_directory_wait()
    world.roll_back("n2", MemoryDisk())
    world.start("n3")
    world.timeline.run(3)
    await_ready(world)
    order(world, "n2", "accept_loss")
    world.timeline.run(1)
    assert world.client("n2").get(b"rare", cl="all").values == [b"value"]


@pytest.mark.parametrize("replicas", [1, 2])
def test_write_through_a_rolled_back_node_keeps_the_last_replica_of_its_key(replicas):
    keyspaces = {"default": Keyspace(name="default", typed=True, n=replicas, r=1, w=1)}
    world = settled_world(3, seed=1, partitions=8, replicas=replicas, tombstone_grace_seconds=4, keyspaces=keyspaces)
    await_ready(world)
    key = next(key for key in KEYS if {*world.owners("default", key)} == {*["n1", "n2"][:replicas]})
    world.client("n1").incr(key, 1000, cl="all")
    image = world.take_image("n1")
    world.client("n1").incr(key, 0, cl="all")
    world.timeline.run(6)
    # The node cannot examine the other owners while a member is down.
    world.kill("n3")
    world.roll_back("n1", image)
    world.timeline.run(3)
    assert world.processes["n1"].node.stats()["rolled_back"]
    if replicas == 2:
        world.skip_directory_wait()
        world.roll_back("n2", MemoryDisk())
        world.timeline.run(3)
    for _ in range(2):
        world.client("n1").incr(key, 1)
    world.start("n3")
    world.timeline.run(3)
    await_ready(world)
    order(world, "n3", "accept_loss")
    world.timeline.run(1)
    assert world.client("n3").incr(key, 0, cl="all") == 1002


def test_hints_in_an_image_revive_no_deleted_key():
    world = deleting_cluster(nodes=4)
    key = next(key for key in (b"%d" % number for number in range(100)) if "n1" not in world.owners("default", key))
    owners = world.owners("default", key)
    for name in owners[1:]:
        world.kill(name)
    world.timeline.run(1)
    assert world.client(owners[0]).put(key, b"hinted").degraded
    image = world.take_image("n1")
    for name in owners[1:]:
        world.start(name)
    world.timeline.run(5)
    world.client(owners[0]).delete(key, cl="all")
    world.timeline.run(COLLECTION_SECONDS)
    world.roll_back("n1", image)
    world.timeline.run(10)
    await_ready(world)
    assert world.client(owners[0]).get(key, cl="all").values == []
