"""A node that no peer has accepted acknowledges no writes, because they might never reach another replica."""

from __future__ import annotations

import pytest

from kvbus.errors import ShuttingDown
from kvbus.sim.disk import MemoryDisk
from tests.sim.flushed import flushed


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
