"""A partition's Merkle tree matches a full scan, regardless of writes during and after its construction."""

import tracemalloc
from collections.abc import Sequence
from random import Random
from typing import Any, cast

import pytest

from kvbus.core.keyspace import AFTER_ALL
from kvbus.core.metrics import Metrics
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError
from kvbus.ports.engine import Engine
from kvbus_modes.ap.merkle import Tree
from kvbus_modes.ap.repair import merkle_trees as trees
from kvbus_modes.ap.repair.merkle_trees import MerkleTrees
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.siblings import EpochLease
from tests.sim.support.copies import version
from tests.unit.ap.memory_replica import HEADS, new_engine, new_replica, write


def scanned(replica: Replica, head: bytes) -> Tree:
    tree = Tree()
    tree.add(replica.scan(head, head + AFTER_ALL))
    return tree


def finished(found: MerkleTrees, head: bytes) -> Tree:
    work = found.tree(head)
    while True:
        try:
            next(work)
        except StopIteration as end:
            tree: Tree = end.value
            return tree


@pytest.mark.parametrize("seed", range(20))
def test_tree_tracks_writes_and_removals_during_its_construction(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trees, "_SLICE_KEYS", 5)
    monkeypatch.setattr(trees, "_SCAN_WORK", 0)
    rng, replica = Random(seed), new_replica()
    found = MerkleTrees(replica)

    def change() -> None:
        keys = [rng.choice(HEADS) + b"%03d" % rng.randrange(100) for _ in range(rng.randrange(8))]
        if rng.random() < 0.3:
            keys = list(dict.fromkeys(keys))
            there = {key: record for key, record in zip(keys, replica.multi_get(keys), strict=True) if record}
            replica.purge_unchanged(list(there), list(there.values()))
        else:
            records = [version(rng.randbytes(rng.randrange(3))) for _ in keys]
            write(replica, keys, records, is_known=rng.random() < 0.8)

    for _ in range(60):
        change()
    # Several comparisons read the same partition concurrently.
    under_way = [found.tree(head) for head in HEADS * 2]
    while under_way:
        work = rng.choice(under_way)
        if next(work, "end") == "end":
            under_way.remove(work)
        for _ in range(rng.randrange(3)):
            change()
    followed = dict(replica.changes.tracked_trees)
    for head in HEADS:
        tree = finished(found, head)
        assert (tree.sums, tree.keys) == (scanned(replica, head).sums, scanned(replica, head).keys)
    assert replica.changes.tracked_trees == followed


def test_comparison_finishes_under_continuous_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trees, "_SLICE_KEYS", 5)
    replica = new_replica()
    write(replica, [HEADS[0] + b"%03d" % number for number in range(100)], [version(b"")] * 100)
    turns = 0
    for _ in MerkleTrees(replica).tree(HEADS[0]):
        turns += 1
        write(replica, [HEADS[0] + b"%03d" % number for number in range(100)], [version(b"%d" % turns)] * 100)
    assert turns < 60


def test_a_tree_survives_a_burst_unless_it_overwrites_most_keys_in_one_round() -> None:
    replica = new_replica()
    found = MerkleTrees(replica)
    tree, keys = finished(found, HEADS[0]), [HEADS[0] + b"%05d" % number for number in range(50_000)]
    write(replica, keys, [version(b"")] * len(keys))
    for now in range(2):
        found.expire_old(now)
        write(replica, keys[now::2], [version(bytes(150))] * (len(keys) // 2))
    assert finished(found, HEADS[0]) is tree
    assert tree.sums == scanned(replica, HEADS[0]).sums
    write(replica, keys[:300], [version(b"")] * 300)
    assert not replica.changes.tracked_trees


def test_trees_do_not_expire_because_the_machine_has_been_up_for_long() -> None:
    found = MerkleTrees(new_replica())
    tree = finished(found, HEADS[0])
    found.expire_old(2 * trees.MAX_AGE_SECONDS)
    found.expire_old(2 * trees.MAX_AGE_SECONDS + 10)
    assert finished(found, HEADS[0]) is tree


def test_thousands_of_small_trees_are_built_once_and_use_little_memory() -> None:
    replica = new_replica()
    found = MerkleTrees(replica)
    heads = [b"many" + number.to_bytes(2, "big") for number in range(2000)]
    write(replica, [head + b"k" for head in heads], [version(b"old")] * len(heads))
    tracemalloc.start()
    try:
        for _ in found.roots(heads):
            pass
        assert tracemalloc.get_traced_memory()[0] < 3000 * len(heads)
    finally:
        tracemalloc.stop()
    before = [finished(found, head) for head in heads]
    write(replica, [heads[0] + b"k"], [version(b"new")])
    for head, tree in zip(heads, before, strict=True):
        assert finished(found, head) is tree
        assert tree.root() == scanned(replica, head).root()


def test_a_time_slice_reads_few_large_records() -> None:
    replica = new_replica()
    found = MerkleTrees(replica)
    keys, record = [HEADS[0] + b"%03d" % number for number in range(40)], version(bytes(256 << 10))
    write(replica, keys, [record] * len(keys))
    assert sum(1 for _ in found.tree(HEADS[0])) >= 10
    sizes = [len(pairs) for pairs, _, _ in found.slices(HEADS[0], HEADS[0] + AFTER_ALL, 0)]
    assert (max(sizes), sum(sizes)) == (4, 40)


class Rotting:
    """An engine in which one record can be corrupted."""

    def __init__(self, engine: Any) -> None:
        self.engine = engine
        self.damaged = b""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.engine, name)

    def get(self, key: bytes) -> bytes | None:
        return self.multi_get([key])[0]

    def multi_get(self, keys: Sequence[bytes]) -> list[bytes | None]:
        if self.damaged in keys:
            raise CorruptionError("a block is damaged", "table", 0)
        found: list[bytes | None] = self.engine.multi_get(keys)
        return found


def test_partition_is_rescanned_after_a_corrupt_record_is_replaced() -> None:
    engine = Rotting(new_engine())
    replica = Replica(cast("Engine", engine), Metrics(), EpochLease(NodeIndex(0), 1, 2))
    found = MerkleTrees(replica)
    write(replica, [HEADS[0] + b"k", HEADS[0] + b"l"], [version(b"old")] * 2)
    finished(found, HEADS[0])
    engine.damaged = HEADS[0] + b"k"
    replica.repair([HEADS[0] + b"k"], [version(b"from elsewhere")], Effects())
    engine.damaged = b""
    assert finished(found, HEADS[0]).sums == scanned(replica, HEADS[0]).sums
