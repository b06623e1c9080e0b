"""Simulated clusters whose data has been flushed to tables."""

from random import Random

from kvbus.core.keyspace import Keyspace
from kvbus.sim.world import World
from tests.sim.support.worlds import settled_world

KEYS = [b"key-%02d" % number for number in range(40)]


def value_of(key: bytes, random_bytes: int = 0) -> bytes:
    """Return the value that is stored under ``key``."""
    return b"value of " + key + Random(key).randbytes(random_bytes)


def flushed(nodes: int, random_bytes: int = 0, mode: str = "ap") -> World:
    """Return a cluster whose nodes have all data in tables and none in memory."""
    copies, quorum = min(3, nodes), min(2, nodes)
    keyspace = Keyspace(name="default", mode=mode, n=copies, r=quorum, w=quorum)
    world = settled_world(nodes, seed=1, partitions=4, keyspaces={"default": keyspace})
    with world.client("n1") as client:
        for key in KEYS:
            client.put(key, value_of(key, random_bytes))
    world.timeline.run(10.0)
    for name in world.names:
        world.stop(name)
    world.timeline.run(10.0)
    for name in world.names:
        world.start(name)
    world.settle()
    return world


def damage(world: World, name: str, share: float) -> None:
    """Stop a node, flip the byte at the fraction ``share`` of each table's length, and restart the node."""
    world.stop(name)
    world.timeline.run(10.0)
    tables = [file for path, file in world.processes[name].disk.files.items() if path.startswith("table-")]
    assert tables
    for file in tables:
        file.data[int(len(file.data) * share)] ^= 0xFF
    world.start(name)
    world.settle()
