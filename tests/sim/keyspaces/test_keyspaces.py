"""Keyspaces that are added and changed while the cluster runs."""

from kvbus.core.keyspace import Keyspace
from kvbus.sim.world import World
from tests.sim.support.worlds import settled_world


def opened(world: World, **fields: object) -> None:
    replies: list[object] = []
    world.change_members("admin.keyspace", fields, replies.append)
    world.timeline.run(20.0, until=lambda: bool(replies))
    world.timeline.run(2.0)


def test_keyspace_with_a_new_mode_survives_restarts_and_is_served_by_new_nodes() -> None:
    world = settled_world(3, seed=2, partitions=8)
    opened(world, name="bank", mode="cp")
    client = world.client(keyspace="bank")
    first = client.put(b"a", b"1").rev
    assert first is not None
    assert client.cas(b"a", b"2", rev=first).rev != first
    for name in world.names:
        world.kill(name)
    for name in list(world.names):
        world.start(name)
    world.settle()
    world.join("n4")
    world.timeline.run(30.0, until=lambda: "n4" in world.members() and not world.is_rebalancing())
    world.timeline.run(2.0)
    assert world.client("n4", keyspace="bank").get(b"a").values == [b"2"]
    assert world.processes["n4"].node.modes["cp"].status()["groups"] > 0


def test_keyspace_settings_change_on_all_nodes_but_the_mode_cannot_change() -> None:
    world = settled_world(3, seed=3, partitions=8)
    opened(world, name="default", w=3)
    assert all(process.node.keyspaces["default"].w == 3 for process in world.processes.values())
    world.kill("n3")
    world.timeline.run(3.0)
    assert world.client("n1").put(b"a", b"1").degraded
    world.change_members("admin.keyspace", {"name": "default", "mode": "cp"})
    world.timeline.run(5.0)
    assert world.topology.state.keyspaces == (Keyspace(name="default", mode="ap", r=2, w=3),)
