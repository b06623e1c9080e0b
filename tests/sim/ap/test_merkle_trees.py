"""Merkle trees track every change to a replica, and changes that bypass a tree are eventually detected."""

from collections.abc import Callable
from typing import Any

import pytest

from kvbus.core.keyspace import AFTER_ALL
from kvbus.sim.process import Process
from kvbus.sim.world import World
from kvbus_modes.ap.merkle import Tree
from kvbus_modes.ap.repair import merkle_trees
from tests.sim.support.bench import Bench
from tests.sim.support.copies import store, version
from tests.sim.support.repairs import are_equal, fill, repair
from tests.sim.support.worlds import settled_world

GRACE_SECONDS = 4.0
KEYS = [b"k%03d" % number for number in range(100)]


def overwrite(world: World) -> None:
    with world.client("n1") as client:
        client.put_many([(key, b"new") for key in KEYS[:50]])


def merge(world: World) -> None:
    world.partition("n1 | n2,n3")
    world.timeline.run(3)
    for name in ("n1", "n2"):
        with world.client(name) as client:
            client.put_many([(key, name.encode()) for key in KEYS[:50]])
    world.heal()
    world.timeline.run(5)
    with world.client("n3") as client:
        assert sorted(client.get(KEYS[0], r=1).values) == [b"n1", b"n2"]


def remove(world: World) -> None:
    with world.client("n1") as client:
        for key in KEYS[:50]:
            client.delete(key)
    world.timeline.run(4 * GRACE_SECONDS)


def expire(world: World) -> None:
    with world.client("n1") as client:
        client.put_many([(key, b"short") for key in KEYS[:50]], ttl_ms=100)
    world.timeline.run(4 * GRACE_SECONDS)


def followed(process: Process) -> dict[bytes, Tree]:
    """Bring the node's Merkle trees up to date and return them."""
    mode: Any = process.node.modes["ap"]
    found: dict[bytes, Tree] = {}
    for head in mode._replica.changes.tracked_trees:
        for _ in mode._anti_entropy.trees.tree(head):
            pass
        found[head] = mode._replica.changes.tracked_trees[head].tree
    return found


@pytest.mark.parametrize(("change", "left"), [(overwrite, 100), (merge, 100), (remove, 50), (expire, 50)])
def test_trees_follow_every_kind_of_change(change: Callable[[World], None], left: int) -> None:
    world = settled_world(3, partitions=4, repair_seconds=1.0, tombstone_grace_seconds=GRACE_SECONDS)
    with world.client("n1") as client:
        client.put_many([(key, b"old") for key in KEYS])
    world.timeline.run(3)
    before = {name: followed(process) for name, process in world.processes.items()}
    change(world)
    for name, process in world.processes.items():
        after = followed(process)
        assert len(after) == 4
        assert sum(tree.keys for tree in after.values()) == left
        for head, tree in after.items():
            assert tree is before[name][head], "it was read anew"
            whole = Tree()
            whole.add(process.engine.scan(head, head + AFTER_ALL))
            assert tree.sums == whole.sums


@pytest.mark.parametrize("node", range(3))
def test_change_that_bypasses_a_tree_is_found_when_the_tree_reaches_its_maximum_age(node: int) -> None:
    world = Bench(3)
    world.time.run(1)
    fill(world, 300)
    repair(world)
    world.time.run(5)
    store(world, node, {b"k000007": version(b"other")})
    repair(world)
    world.time.run(5)
    assert not are_equal(world)
    world.time.run(merkle_trees.MAX_AGE_SECONDS - 20)
    repair(world)
    world.time.run(5)
    assert not are_equal(world)
    world.time.run(20)
    repair(world)
    world.time.run(5)
    assert are_equal(world)
