"""An engine keeps its memory budget while flushes are behind, and while it lends memory to the node's requests."""

from dataclasses import replace
from random import Random

from kvbus_storage.lsm.throttling import Reason
from tests.unit.storage.flushed_engine import PLAIN, flushed, put

BUDGET = 8 << 20
RECORD = Random(0).randbytes(2000)
KEYS = [b"old%05d" % number for number in range(4000)]


def engine_with_full_caches(budget=BUDGET):
    _, engine, worker = flushed(options=replace(PLAIN, memory_bytes=budget))
    put(engine, *KEYS, record=RECORD)
    engine.flush()
    worker.drain()
    while engine.stats()["memory_bytes"] > BUDGET // 8:
        engine.commit()
    engine.compact_due()
    for key in KEYS:
        engine.get(key)
        engine.commit()
    return engine


def freeze_memtables(engine, count, size_bytes):
    for number in range(count):
        put(engine, *[b"new%d/%d" % (number, index) for index in range(size_bytes // len(RECORD))], record=RECORD)
    assert engine.stats()["frozen_memtables"] == count


def test_backlog_of_memtables_displaces_both_caches():
    engine = engine_with_full_caches()
    assert engine.stats()["memory_bytes"] > 0.7 * BUDGET
    freeze_memtables(engine, 5, BUDGET // 8)
    engine.commit()
    assert engine.stats()["memory_bytes"] <= BUDGET


def test_engine_lends_its_caches_and_refills_them_afterwards():
    engine = engine_with_full_caches()
    engine.lend_memory(10 * BUDGET)
    engine.commit()
    assert engine.stats()["memory_bytes"] <= BUDGET / 4
    engine.lend_memory(0)
    assert [engine.get(key) for key in KEYS] == [RECORD] * len(KEYS)
    assert engine.stats()["memory_bytes"] > 0.7 * BUDGET


def test_lent_memory_slows_writers_down_but_does_not_reject_them():
    budget = 64 << 20
    engine = engine_with_full_caches(budget)
    freeze_memtables(engine, 2, budget // 4)
    assert engine.rest_seconds == 0
    engine.lend_memory(budget)
    assert engine.stats()[f"throttled_by_{Reason.MEMORY}"] == 1
    put(engine, b"further")
    assert engine.get(b"further") == b"v"


def test_engine_keeps_a_quarter_of_its_budget_for_memtables_whatever_it_is_asked_to_lend():
    budget = 64 << 20
    engine = engine_with_full_caches(budget)
    freeze_memtables(engine, 1, budget // 7)
    engine.lend_memory(10 * budget)
    assert engine.stats()[f"throttled_by_{Reason.MEMORY}"] == 0
