"""Helpers that replace a simulated node's disk and wait for the rebuild."""

from kvbus.core.keyspace import Keyspace
from kvbus.sim.disk import MemoryDisk
from tests.sim.support.worlds import settled_world

KEYS = [b"k%d" % number for number in range(60)]


def cluster(mode, nodes=3, seed=0, **settings):
    spaces = {"default": Keyspace(name="default", mode=mode)}
    return settled_world(nodes, seed=seed, keyspaces=spaces, partitions=8, raft_groups=4, **settings)


def write(world, keyspace="added", near="n1"):
    with world.client(near, keyspace=keyspace) as client:
        for key in KEYS:
            client.put(key, b"v")
    world.timeline.run(1)


def replace_disk(world, name, disk=None):
    process = world.processes[name]
    world.kill(name)
    process.disk = disk or MemoryDisk()
    process.clock.jump_ms(4_000_000)
    world.start(name)


def is_ready(world, name):
    return world.processes[name].node.is_ready()


def wait_until_ready(world, name):
    world.timeline.run(60, until=lambda: is_ready(world, name))
    assert is_ready(world, name)
