"""Background jobs on a node whose disk is full: the node stays up, and catches up when there is free space again."""

from contextlib import suppress

from kvbus.errors import ClientError
from kvbus.testing.convergence import digests_converged
from kvbus_modes.ap.merkle import Tree
from tests.sim.support.worlds import settled_world

KEYS = [b"key-%d" % number for number in range(50)]


def stored(process):
    return list(process.engine.scan(b"", b"\xff" * 8))


def test_rejected_tombstone_purge_leaves_the_merkle_tree_unchanged():
    world = settled_world(3, seed=1, partitions=1, tombstone_grace_seconds=4.0, repair_seconds=1.0)
    client, full = world.client("n2"), world.processes["n1"]
    for key in KEYS:
        client.put(key, b"value", w=3)
        client.delete(key, w=3)
    full.disk.capacity_bytes = 0
    while not full.is_read_only:
        with suppress(ClientError):
            client.put(b"large", bytes(5000), w=3)
    world.timeline.run(40)
    assert full.is_read_only
    expected = Tree()
    expected.add(stored(full))
    (followed,) = full.node.modes["ap"]._replica.changes.tracked_trees.values()
    assert (followed.tree.keys, followed.tree.root()) == (expected.keys, expected.root())
    assert expected.keys >= len(KEYS)

    full.disk.capacity_bytes = None
    world.timeline.run(40)
    assert digests_converged(world.digests("default")).ok
    assert len(stored(full)) == 1
