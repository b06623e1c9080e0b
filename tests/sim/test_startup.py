"""Links that come up: a node that has just started must not take itself for the last one alive."""

from __future__ import annotations

import tests.sim.world
from kvbus.sim.world import World


def test_a_restarted_node_does_not_say_that_a_key_is_absent_before_it_has_links() -> None:
    world = World(3)
    world.settle()
    world.stop("n1")
    world.timeline.run(1)
    with world.client("n2") as beside:
        beside.put(b"k", b"1")
    world.start("n1")
    with world.client("n1") as client:
        found = client.get(b"k")
    assert (found.values, found.degraded) == ([b"1"], False)


def test_a_node_that_starts_alone_serves_after_two_seconds() -> None:
    world = World(3)
    world.settle()
    with world.client("n1") as client:
        client.put(b"k", b"1")
        for name in world.names:
            world.kill(name)
        world.start("n1")
        begun = world.timeline.now
        assert client.get(b"k").values == [b"1"]
        assert world.timeline.now - begun < 3


def test_a_read_asks_a_replica_whose_link_comes_up_where_another_ones_answer_is_lost() -> None:
    world = tests.sim.world.World(3)
    world.ask(0, "put", key=b"k", value=b"1", w=3)
    world.network.set_link(0, 2, False)
    world.network.cut[1, 0] = None
    begun, request = world.time.now, world.send(0, "get", key=b"k")
    world.time.run(0.01)
    world.network.set_link(0, 2, True)
    world.time.run(5, until=lambda: request in world.replies)
    reply = world.replies[request]
    assert (reply["values"], reply.get("degraded")) == ([b"1"], None)
    assert world.replied_at[request] - begun < 0.2
