"""A rolling replacement of nodes loses no data if the operator waits until each node is ready."""

from __future__ import annotations

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_emptying_directories_in_turn_loses_nothing_if_readiness_is_awaited(mode: str) -> None:
    world = World(3, keyspaces={"default": Keyspace(name="default", mode=mode)}, partitions=4)
    world.settle()
    world.timeline.run(5)
    values = {b"%03d" % number: b"v" * 100 for number in range(300)}
    with world.client("n3") as client:
        for key, value in values.items():
            client.put(key, value)
    world.timeline.run(20)
    for name in world.names:
        process = world.processes[name]
        world.kill(name)
        process.disk = MemoryDisk()
        process.clock.jump_ms(600_000)
        world.start(name)
        assert not process.node.is_ready()
        world.timeline.run(60, until=process.node.is_ready)
        assert process.node.is_ready()
    with world.client("n1") as client:
        assert {key: client.get(key).value for key in values} == values
