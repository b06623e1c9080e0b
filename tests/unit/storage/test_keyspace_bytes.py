"""The engines' estimates of the size of each keyspace."""

from contextlib import closing
from random import Random
from struct import pack

import pytest

from kvbus.core.keyspace import key_range
from kvbus.runtime.disk.os_disk import OsFolder
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, open_engine
from kvbus_storage.table.format import table_name
from tests.unit.storage.lsm_workload import opened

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
