"""A client prefers the data centre with the lowest round-trip time."""

import pytest

from kvbus.config.data_centres import Sites
from tests.sim.support.worlds import settled_world


@pytest.mark.parametrize("hang_seconds", [0, 0.3, 2.5])
def test_hang_during_the_handshake_does_not_make_a_node_remote(hang_seconds):
    world = settled_world(3, sites=Sites.of({"east": 1, "west": 1, "south": 1}))
    world.hang("n1")
    shell = world.open_shell(routing="topology", beside="n1")
    world.timeline.run(hang_seconds)
    world.resume("n1")
    world.timeline.run(3)
    assert shell.machine.links.local == {"sim://n1"}
    assert not shell.machine.sendable
