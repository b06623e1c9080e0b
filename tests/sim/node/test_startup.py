"""Node startup. A node whose links are not up yet must not assume that all of its peers are down."""

from tests.sim.support.bench import Bench
from tests.sim.support.worlds import settled_world


def test_restarted_node_reports_no_key_as_absent_before_its_links_are_up() -> None:
    world = settled_world(3)
    world.stop("n1")
    world.timeline.run(1)
    with world.client("n2") as beside:
        beside.put(b"k", b"1")
    world.start("n1")
    with world.client("n1") as client:
        found = client.get(b"k")
    assert (found.values, found.degraded) == ([b"1"], False)


def test_a_node_that_starts_alone_serves_after_two_seconds() -> None:
    world = settled_world(3)
    with world.client("n1") as client:
        client.put(b"k", b"1")
        for name in world.names:
            world.kill(name)
        world.start("n1")
        begun = world.timeline.now
        assert client.get(b"k").values == [b"1"]
        assert world.timeline.now - begun < 3


def test_read_with_a_lost_response_uses_a_replica_whose_link_comes_up() -> None:
    world = Bench(3)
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
