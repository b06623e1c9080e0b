"""A write that a starting node queues beyond its deadline is never executed."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.errors import RequestTimeout
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_write_that_expires_during_startup_does_not_replace_a_later_one(mode):
    world = settled_world(3, seed=1, partitions=2, raft_groups=1, keyspaces={mode: Keyspace(name=mode, mode=mode)})
    world.kill("n1")
    world.kill("n3")
    world.timeline.run(5)
    # n1 queues requests while it waits for n3, which stays down.
    world.start("n1")
    with world.client("n1", keyspace=mode, deadline_ms=300) as client, pytest.raises(RequestTimeout):
        client.put(b"key", b"expired")
    with world.client("n2", keyspace=mode) as client:
        client.put(b"key", b"later")
        world.timeline.run(5)
        assert client.get(b"key").values == [b"later"]
