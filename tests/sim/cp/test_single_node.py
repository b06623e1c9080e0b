"""A cluster of one node, which has nobody to wait for when it starts or stops."""

from kvbus.core.keyspace import Keyspace
from kvbus.sim.world import World


def started():
    return World(1, seed=1, partitions=4, keyspaces={"default": Keyspace(name="default", mode="cp")})


def test_node_serves_at_once_after_each_start():
    world = started()
    for expected in (1, 2):
        started_at = world.timeline.now
        with world.client() as client:
            assert client.incr(b"runs") == expected
        assert world.timeline.now - started_at < 0.5, "the shortest election timeout is 1 s"
        world.lose_power("n1")
        world.start("n1")


def test_stop_does_not_wait_for_a_transfer_of_the_leadership():
    world = started()
    world.client().put(b"key", b"value")
    node = world.processes["n1"].node
    world.stop("n1")
    world.timeline.run(0.3)
    assert (node.stopping, node.pending()) == (True, 0)


def test_copied_directory_waits_for_members_that_may_have_joined_since():
    world = started()
    world.client().put(b"key", b"value")
    world.kill("n1")
    world.processes["n1"].disk.stamped = "a copy"
    world.start("n1")
    world.timeline.run(0.5)
    assert world.processes["n1"].node.modes["cp"].leaders() == {}
    assert world.client().get(b"key").value == b"value"
