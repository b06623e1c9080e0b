"""A worker that is slower than the writers must not leave ever more memtables and runs for each read to search."""

from dataclasses import replace
from errno import ENOSPC
from random import Random

from kvbus.errors import CorruptionError
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions
from tests.unit.storage.lsm_workload import Clock, opened, settle, state_of

OPTIONS = EngineOptions(memory_bytes=1 << 20)


def freeze(engine, number):
    engine.apply([b"a", b"k%03d" % number, b"z"], [b"%d" % number] * 3)
    engine.flush()


def test_slow_worker_keeps_the_backlog_short():
    engine, worker = opened(MemoryDisk(), OPTIONS)
    for number in range(150):
        freeze(engine, number)
        if number % 2:
            worker.work()
        stats = engine.stats()
        assert stats["frozen_memtables"] <= 10
        assert stats["level0_depth"] <= 12
    assert len(state_of(engine)) == 152


def test_level_0_stays_bounded_if_each_flush_writes_more_tables_than_a_compaction_removes():
    clock, rng, keys = Clock(), Random(1), [b"k%02d" % number for number in range(12)]
    engine, worker = opened(MemoryDisk(), replace(OPTIONS, level0_runs=1, guard_bytes=1024), clock)
    # Each key gets a guard interval of its own.
    for key in keys:
        engine.apply([key], [rng.randbytes(1100)])
        engine.flush()
        settle(engine, worker)
    for _ in range(60):
        engine.apply(keys, [rng.randbytes(1100) for _ in keys])
        engine.flush()
        clock.now_s += 1
        worker.work()
        worker.work()
        assert engine.stats()["level0_depth"] <= 8
    assert engine.stats()["flushes"] > 50


def test_memtables_that_are_flushed_together_keep_the_order_of_their_changes():
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    for number in range(3):
        freeze(engine, number)
    engine.drop_range(b"k", b"k002")
    engine.purge([b"k002"])
    freeze(engine, 1)
    worker.drain()
    assert (engine.stats()["flushes"], engine.stats()["frozen_memtables"]) == (4, 0)
    assert state_of(engine) == state_of(opened(disk.kill(), OPTIONS)[0]) == dict.fromkeys([b"a", b"k001", b"z"], b"1")


def test_no_memtable_is_lost_if_a_segment_of_a_joint_flush_is_corrupt():
    engine, worker = opened(MemoryDisk(), OPTIONS)
    for number in range(4):
        freeze(engine, number)
    worker.work()
    worker.fail(CorruptionError("the record fails its check", "segment", 0))
    engine.flush_due()
    worker.drain()
    assert (len(state_of(engine)), engine.stats()["frozen_memtables"]) == (6, 0)


def test_joint_flush_that_finds_the_disk_full_is_retried_with_one_memtable():
    clock = Clock()
    engine, worker = opened(MemoryDisk(), OPTIONS, clock)
    for number in range(4):
        freeze(engine, number)
    worker.work()
    worker.fail(OSError(ENOSPC, "No space left on device"))
    clock.now_s += 2
    engine.flush_due()
    while engine.stats()["flushes"] == 1:
        assert worker.work()
    assert engine.stats()["flushes"] == 2
