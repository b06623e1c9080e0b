"""Helpers for tests that inject faults while a replica moves from its source to its target."""

from random import Random

from kvbus.core.keyspace import Keyspace
from kvbus.ports.engine import EngineSettings
from tests.sim.support.worlds import settled_world

VALUES = {b"key-%03d" % number: Random(number).randbytes(1000) for number in range(400)}


def cluster(mode, nodes=4, *, replicas=3, partitions=1, seed=1, **options):
    """Return a cluster whose replicas all have ``VALUES``. Its nodes flush only when a test requests it."""
    quorum = replicas // 2 + 1
    keyspaces = {"default": Keyspace(name="default", mode=mode, n=replicas, r=quorum, w=quorum)}
    world = settled_world(
        nodes, seed=seed, replicas=replicas, partitions=partitions, raft_groups=partitions, keyspaces=keyspaces,
        storage=EngineSettings(memory_bytes=64 << 20), **options,
    )  # fmt: skip
    write(world, VALUES)
    world.timeline.run(2)
    return world


def write(world, values, near=None, **options):
    with world.client(near or next(name for name in world.members() if world.processes[name].is_up)) as client:
        client.put_many(values, raise_on_error=True, **options)


def roles(world):
    """Return the owners of the only partition, and the node that does not own it."""
    owners = world.owners("default", b"any")
    return owners, next(name for name in world.names if name not in owners)


def replicas_of(world, name):
    return world.processes[name].node.modes["cp"]._replicas


def wait_for(world, condition, seconds=60):
    world.timeline.run(seconds, until=condition)
    assert condition()


def leave(world, name, **fields):
    world.change_members("admin.leave", {"name": name, **fields})
    wait_for(world, lambda: not world.pending_admin_commands)


def finish(world, seconds=60):
    wait_for(world, lambda: not world.is_rebalancing() and not world.leaving(), seconds)


def flush(world, name):
    process = world.processes[name]
    process.run_maintenance("flush")
    world.timeline.run(0.001)
    wait_for(world, lambda: not process.engine.stats()["frozen_memtables"])


def assert_replicas_have(world, values):
    """Check that all replicas are equal, that the nodes are ready, and that reads return ``values``."""
    members = world.members()
    wait_for(world, lambda: all(world.processes[name].node.is_ready() for name in members))
    world.timeline.run(5)
    digests = [world.digests("default")[name] for name in members]
    for partition in range(world.topology.partitions):
        found = [each[partition] for each in digests if partition in each]
        assert found == found[:1] * len(world.topology.owners[partition])
    assert_readable(world, values)


def assert_readable(world, values):
    with world.client(world.members()[0]) as client:
        replies = client.get_many(values, raise_on_error=True)
    assert [key for key, reply in zip(values, replies, strict=True) if reply.values != [values[key]]] == []


def corrupt(world, name, share=0.3):
    """Flush a node, and restart it with four changed bytes at ``share`` of its largest table."""
    flush(world, name)
    world.kill(name)
    files = world.processes[name].disk.files
    table = max((file.data for path, file in files.items() if path.startswith("table-")), key=len)
    at = min(int(len(table) * share), len(table) - 4)
    table[at : at + 4] = b"rot!"
    world.start(name)
