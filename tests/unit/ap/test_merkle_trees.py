"""A partition's Merkle tree matches a full scan, regardless of writes during and after its construction."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any, cast

import pytest

from kvbus.core.keyspace import AFTER_ALL
from kvbus.core.merkle import Tree
from kvbus.core.metrics import Metrics
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex
from kvbus.errors import CorruptionError
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import Engine, EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus_modes.ap.frames import write_payload
from kvbus_modes.ap.repair import merkle_trees as trees
from kvbus_modes.ap.repair.merkle_trees import MerkleTrees
from kvbus_modes.ap.replica import tree_changes
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.siblings import EpochLease
from tests.sim.copies import version
from tests.workers import NO_WORKER

HEADS = [b"space" + bytes([number]) for number in range(3)]


def new_engine() -> Engine:
    return engine_plugin("memory")(MemoryDisk(), EngineSettings(), worker=NO_WORKER, clock=float)


def new_replica() -> Replica:
    return Replica(new_engine(), Metrics(), EpochLease(NodeIndex(0), 1, 2))


def write(replica: Replica, keys: list[bytes], records: list[bytes], *, is_known: bool = True) -> None:
    previous = replica.multi_get(keys) if is_known else None
    replica.store(keys, records, write_payload(keys, records), previous, Effects())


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
            replica.forget(list(there), list(there.values()))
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
    followed = dict(replica.changes.followed)
    for head in HEADS:
        tree = finished(found, head)
        assert (tree.sums, tree.keys) == (scanned(replica, head).sums, scanned(replica, head).keys)
    assert replica.changes.followed == followed
    assert not replica.changes.noted


def test_comparison_finishes_under_continuous_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trees, "_SLICE_KEYS", 5)
    replica = new_replica()
    write(replica, [HEADS[0] + b"%03d" % number for number in range(100)], [version(b"")] * 100)
    turns = 0
    for _ in MerkleTrees(replica).tree(HEADS[0]):
        turns += 1
        write(replica, [HEADS[0] + b"%03d" % number for number in range(100)], [version(b"%d" % turns)] * 100)
    assert turns < 60


def test_change_tracking_uses_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree_changes, "_MOST_NOTED_BYTES", 100_000)
    replica = new_replica()
    found = MerkleTrees(replica)
    keys = [head + b"%03d" % number for head in HEADS for number in range(100)]
    write(replica, keys, [version(bytes(1000))] * len(keys))
    for head in HEADS:
        finished(found, head)
    for key in keys[:20] * 20:
        write(replica, [key], [version(b"")])
    assert len(replica.changes.followed) == 3
    for key in keys[20:]:
        write(replica, [key], [version(b"")])
        assert sum(map(len, filter(None, replica.changes.noted.values()))) < 100_000
    assert not replica.changes.followed
    for head in HEADS:
        assert finished(found, head).sums == scanned(replica, head).sums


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
