"""The engines' estimates of the size of each keyspace."""

from contextlib import closing
from random import Random
from struct import pack

import pytest

from kvbus.core.keyspace import key_range
from kvbus.runtime.disk.os_disk import OsFolder
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, open_engine
from kvbus_storage.memtable import Memtable
from kvbus_storage.table.format import table_name
from tests.unit.storage.lsm_workload import opened, settle

OPTIONS = EngineOptions(memory_bytes=64 << 20)
SPACES = [1, 5, 7, 0xFFFFFFFF]
SHAPES = [(2000, 100), (0, 0), (40, 10_000), (100, 1000)]
SIZES = [count * (10 + size) for count, size in SHAPES]


def fill(engine, spaces=SPACES):
    rng = Random(1)
    for space, (count, size) in zip(spaces, SHAPES, strict=False):
        if keys := [pack(">IHI", space, number % 16, number) for number in range(count)]:
            engine.apply(keys, [rng.randbytes(size) for _ in keys])
    engine.commit()


def test_memory_engine_follows_writes_scans_and_removals():
    engine = open_engine(MemoryDisk(), OPTIONS)
    assert engine.keyspace_bytes(SPACES) == [0] * 4
    fill(engine)
    assert engine.keyspace_bytes(SPACES) == SIZES
    keys = [key for key, _ in engine.scan(*key_range(1))]
    assert engine.keyspace_bytes(SPACES) == SIZES
    engine.purge(keys)
    assert engine.keyspace_bytes(SPACES) == [0, *SIZES[1:]]


def test_lsm_engine_divides_memtables_and_shared_tables():
    engine, worker = opened(MemoryDisk(), OPTIONS)
    fill(engine)
    assert engine.keyspace_bytes(SPACES) == SIZES
    engine.flush()
    assert engine.keyspace_bytes(SPACES) == SIZES
    worker.drain()
    assert engine.stats()["memtable_bytes"] == 0
    assert engine.keyspace_bytes(SPACES) == pytest.approx(SIZES, rel=0.1)
    assert sum(engine.keyspace_bytes(SPACES)) <= engine.stats()["table_bytes"]


def test_unreadable_table_does_not_fail_the_estimate():
    engine, worker = opened(disk := MemoryDisk(), OPTIONS)
    fill(engine)
    engine.flush()
    worker.drain()
    numbers = [table.number for table in engine._catalog.levels.tables()]
    engine.close()
    for number in numbers:
        disk.remove(table_name(number))
        disk.create(table_name(number)).close()
    engine, _ = opened(disk, OPTIONS)
    assert engine.stats()["damaged_tables"] == len(numbers)
    assert sum(engine.keyspace_bytes(SPACES)) <= engine.stats()["table_bytes"]


def test_rocks_engine_counts_whole_tables(tmp_path):
    pytest.importorskip("rocksdict")
    from kvbus_storage.rocks.opening import open_rocks

    with closing(open_rocks(OsFolder(tmp_path), OPTIONS)) as engine:
        fill(engine, [1])
    # RocksDB flushes its log when it opens.
    with closing(open_rocks(OsFolder(tmp_path), OPTIONS)) as engine:
        assert engine.keyspace_bytes([1, 5]) == pytest.approx([SIZES[0], 0], rel=0.15)


@pytest.mark.parametrize("partitions", [16, 1 << 15, 1 << 16])
@pytest.mark.parametrize("seed", range(3))
def test_memtable_has_the_exact_size_of_each_keyspace_without_receipts(partitions, seed):
    rng, table = Random(seed), Memtable()
    for _ in range(200):
        spaces, heads = rng.sample(SPACES, rng.choice([1, 3])), rng.choice([[0, 15], [0, 0x8000], [0x8001]])
        count = rng.choice([0, 1, 2, 20])
        keys = [pack(">IHB", rng.choice(spaces), rng.choice(heads), rng.randrange(9)) for _ in range(count)]
        records = [bytes(rng.choice([0, 1, 5000])) for _ in keys]
        undo = table.put(keys, records) if rng.random() < 0.7 else table.delete(keys)
        if rng.random() < 0.2:
            undo()
        if rng.random() < 0.1:
            table = rng.choice([table.copy(), table.without(*key_range(spaces[0]))])
        ranges = [key_range(space, partitions) for space in SPACES]
        sizes = [sum(len(key) + len(record) for key, record in table.scan(*each)) for each in ranges]
        assert table.keyspace_bytes(SPACES, partitions) == sizes


@pytest.mark.parametrize(("partitions", "expected_bytes"), [(1 << 15, 0), (1 << 16, 1_000_000)])
def test_upper_half_of_the_tables_counts_only_if_it_has_partitions(partitions, expected_bytes):
    engine, worker = opened(MemoryDisk(), OPTIONS)
    engine.set_partitions(partitions)
    engine.apply(
        [pack(">IHI", 1, 0x8000, at) for at in range(100)], [Random(at).randbytes(10_000) for at in range(100)]
    )
    engine.flush()
    worker.drain()
    assert engine.keyspace_bytes([1]) == pytest.approx([expected_bytes], rel=0.05)


def test_quota_frees_the_tombstones_that_hide_nothing_from_a_shared_table():
    engine, worker = opened(MemoryDisk(), OPTIONS)
    rng, quota_bytes = Random(1), 30_000

    def flush_with_neighbours():
        keys = [pack(">IH", space, 0) + rng.randbytes(8) for space in (1, 7) for _ in range(100)]
        engine.apply(keys, [rng.randbytes(10_000) for _ in keys])
        engine.flush()
        settle(engine, worker)
        return keys

    kept = [pack(">IH", 5, 0) + rng.randbytes(8) for _ in range(300)]
    engine.apply(kept, [b"v"] * len(kept))
    neighbour = flush_with_neighbours()[0]
    # Too few of the stored keys are deleted for a rewrite of their table, so these tombstones must stay.
    deleted = [neighbour, kept.pop()]
    engine.purge([*deleted, *(pack(">IH", 5, 0) + rng.randbytes(400) for _ in range(100))])
    flush_with_neighbours()
    assert engine.keyspace_bytes([5])[0] > quota_bytes
    engine.set_quotas({5: quota_bytes})
    settle(engine, worker)
    assert engine.keyspace_bytes([5])[0] < quota_bytes / 2
    assert engine.multi_get([*deleted, *kept]) == [None, None, *[b"v"] * len(kept)]
