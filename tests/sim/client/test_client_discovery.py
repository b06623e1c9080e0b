"""A client learns about new members from every topology reply, including the replies that its caller requested."""

import pytest

from tests.sim.support.membership import end_moves
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


def test_client_reaches_a_member_that_only_the_callers_topology_request_named():
    world = settled_world(1, partitions=2, grows=True)
    with world.client() as client:
        client.put(b"k", b"v")
        world.join("n2")
        world.timeline.run(5, until=lambda: "n2" in world.processes and world.processes["n2"].is_up)
        end_moves(world)
        assert len(client.topology()["nodes"]) == 2
        world.kill("n1")
        world.timeline.run(1)
        assert client.hello()["node"] == "n2"
