"""A node that no peer has accepted acknowledges no writes, because they might never reach another replica."""

from functools import partial

import pytest

from kvbus.errors import ShuttingDown
from kvbus.sim.disk import MemoryDisk
from tests.sim.support.flushed import flushed
from tests.sim.support.rebalancing import assert_readable, leave, wait_for, write
from tests.sim.support.worlds import settled_world


def test_isolated_node_serves_requests_only_if_a_peer_once_accepted_its_directory() -> None:
    world = flushed(3)
    for name in world.names:
        world.stop(name)
    world.timeline.run(10.0)
    own, world.processes["n1"].disk = world.processes["n1"].disk, MemoryDisk()
    for disk in (world.processes["n1"].disk, own):
        world.processes["n1"].disk = disk
        world.start("n1")
        world.timeline.run(3.0)  # The node waits two seconds for its peers.
        with world.client("n1", deadline_ms=500) as client:
            if disk is own:
                assert client.put(b"k", b"v").degraded
            else:
                with pytest.raises(ShuttingDown, match="its data directory is new"):
                    client.put(b"k", b"v")
        world.kill("n1")


@pytest.mark.parametrize("restarts_first", [False, True])
def test_a_single_node_serves_clients_after_a_node_that_never_connected_is_force_removed(restarts_first):
    world = settled_world(1, seed=1, replicas=1)
    write(world, {b"key": b"value"})
    world.join("n2", partial(world.kill, "n2"))
    wait_for(world, lambda: not world.pending_admin_commands)

    def restart():
        world.processes["n1"].kill()
        world.start("n1")
        world.timeline.run(5)

    if restarts_first:
        restart()
    leave(world, "n2", lost=True)
    if not restarts_first:
        restart()
    wait_for(world, world.processes["n1"].node.is_ready)
    assert_readable(world, {b"key": b"value"})
