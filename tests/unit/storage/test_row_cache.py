"""The row cache keeps recently read or written records, up to its capacity."""

from collections import deque
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from kvbus.errors import ReadOnly
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, LsmEngine
from tests.unit.storage.flushed_engine import PLAIN, flushed, put
from tests.unit.storage.lsm_workload import Clock, opened, settle, state_of, used_bytes

pytestmark = pytest.mark.tier("nightly")


ROOMY = replace(PLAIN, memory_bytes=8 << 20)


def reopened(*batches: tuple[bytes, ...]) -> LsmEngine:
    """Return an engine that has just started with a table for each of ``batches``."""
    disk, _, _ = flushed(*batches)
    return opened(disk.kill(), PLAIN)[0]


def looks(engine: LsmEngine) -> int:
    stats = engine.stats()
    return stats["bloom_probes"] + stats["cache_hits"] + stats["cache_misses"]


@pytest.mark.parametrize("alone", [True, False])
def test_repeated_read_does_not_touch_the_tables(alone: bool) -> None:
    engine = reopened((b"a", b"b"), (b"b", b"c"))

    def read() -> list[bytes | None]:
        keys = (b"c", b"b", b"a")
        return [engine.get(key) for key in keys] if alone else engine.multi_get(keys)

    assert read() == [b"1", b"1", b"0"]
    before = looks(engine)
    assert read() == [b"1", b"1", b"0"]
    assert looks(engine) == before > 0


def test_explain_shows_where_the_key_was_found() -> None:
    engine = reopened((b"a",))
    first = engine.explain(b"a")
    assert engine.get(b"a") == b"0"
    before = looks(engine)
    path = engine.explain(b"a")
    assert looks(engine) == before
    assert first["memtable"] == path["memtable"] == "miss"
    assert path["sstables"][0]["found"]
    put(engine, b"a", record=b"2")
    assert engine.explain(b"a")["memtable"] == "hit"


def test_cached_rows_do_not_count_as_unflushed_writes() -> None:
    """Cached rows affect neither the gauge of unflushed bytes nor the flush itself."""
    engine = reopened(tuple(b"%04d" % key for key in range(2000)))
    assert None not in engine.multi_get([b"%04d" % key for key in range(2000)])
    assert engine.stats()["memtable_bytes"] == 0
    assert not engine.flush_due()
    put(engine, b"0007", record=b"written")
    assert 0 < engine.stats()["memtable_bytes"] < 200


def test_cache_stays_within_capacity_and_keeps_hot_keys() -> None:
    options = replace(PLAIN, memory_bytes=4 << 20)
    engine, keys = with_tables(1600, bytes(4000), options)
    random = Random(3)
    for _ in range(5000):
        key = random.choice(keys)
        for _ in range(100):
            assert engine.get(key) == bytes(4000)
            if engine._row_cache.get(key) is not None:
                break
        assert engine.stats()["memory_bytes"] < options.memory_bytes
        before = looks(engine)
        assert engine.multi_get([key]) == [bytes(4000)]
        assert looks(engine) == before
    assert engine.stats()["flushes"] == 0


@pytest.mark.parametrize("alone", [True, False])
def test_one_off_reads_rarely_evict_hot_keys(alone: bool) -> None:
    """If every record read were cached, two in three reads of the hot keys would go to the tables."""
    engine, keys = with_tables(1600, bytes(4000), replace(PLAIN, memory_bytes=4 << 20))
    often, once = keys[:100], deque(keys[100:])
    found_below = 0
    for _ in range(60):
        for key in often:
            cached = engine._row_cache.get(key) is not None
            found_below += not cached
            assert (engine.get(key) if alone else engine.multi_get([key])[0]) == bytes(4000)
        if alone:
            assert None not in [engine.get(once[number]) for number in range(100)]
        else:
            assert None not in engine.multi_get([once[number] for number in range(100)])
        once.rotate(-100)
    assert found_below < 60 * len(often) / 2


@pytest.mark.parametrize("alone", [True, False])
@pytest.mark.parametrize("between", [1, 3, 7])
def test_no_regular_pattern_of_reads_keeps_a_key_out(between: int, alone: bool) -> None:
    engine, keys = with_tables(1600, bytes(4000), replace(PLAIN, memory_bytes=4 << 20))
    once = deque(keys[1:])
    found_below = 0
    for _ in range(2000):
        found_below += engine._row_cache.get(keys[0]) is None
        read = [keys[0], *(once[number] for number in range(between))]
        assert None not in ([engine.get(key) for key in read] if alone else engine.multi_get(read))
        once.rotate(-between)
    assert found_below < 200


def test_write_rejected_by_a_full_disk_leaves_the_cache_unchanged() -> None:
    disk, clock = MemoryDisk(), Clock()
    engine, worker = opened(disk, PLAIN, clock)
    put(engine, b"a", b"b")
    engine.flush()
    worker.drain()
    put(engine, b"b", record=b"newer")
    previous = engine.multi_get([b"a", b"b", b"c"])
    before = engine.stats()["memtable_bytes"]
    disk.capacity_bytes = used_bytes(disk)
    engine.apply([b"a", b"b", b"c"], [b"x" * 5000] * 3, None, previous)
    with pytest.raises(ReadOnly):
        engine.commit()
    assert engine.multi_get([b"a", b"b", b"c"]) == previous == [b"v", b"newer", None]
    assert engine.stats()["memtable_bytes"] == before


def test_purged_dropped_and_overwritten_rows_do_not_reappear() -> None:
    disk = flushed((b"a", b"b", b"c", b"d"))[0].kill()
    engine, worker = opened(disk, PLAIN)
    assert None not in engine.multi_get([b"a", b"b", b"c", b"d"])
    engine.purge([b"a"])
    engine.commit()
    engine.drop_range(b"b", b"c")
    put(engine, b"c", record=b"new")
    engine.multi_get([b"d"])
    assert state_of(engine) == {b"c": b"new", b"d": b"0"}
    engine.flush()
    worker.drain()
    for found in (engine, opened(disk.kill(), PLAIN)[0]):
        assert found.multi_get([b"a", b"b", b"c", b"d"]) == [None, None, b"new", b"0"]
        assert state_of(found) == {b"c": b"new", b"d": b"0"}


def with_tables(count: int, record: bytes, options: EngineOptions) -> tuple[LsmEngine, list[bytes]]:
    """Return an engine that has just started, with ``count`` keys in tables, and the keys."""
    disk = MemoryDisk()
    engine, worker = opened(disk, options)
    keys = [b"%05d" % number for number in range(count)]
    for key in keys:
        engine.apply([key], [record])
        engine.commit()
        worker.drain()
    engine.flush()
    settle(engine, worker)
    return opened(disk.kill(), options)[0], keys


def test_reading_all_keys_at_once_stays_within_capacity() -> None:
    engine, keys = with_tables(4000, bytes(4000), ROOMY)
    assert None not in engine.multi_get(keys)
    assert engine.stats()["memory_bytes"] < ROOMY.memory_bytes
    put(engine, b"new")
    engine.flush()
    assert not engine.read_only


def test_reread_keys_stay_cached_although_the_log_is_not_empty() -> None:
    engine, keys = with_tables(1500, bytes(1000), ROOMY)
    put(engine, b"new")
    engine.multi_get(keys)
    engine.multi_get(keys[:300])
    before = looks(engine)
    assert None not in engine.multi_get(keys[:300])
    assert looks(engine) == before


def test_cached_rows_do_not_cause_earlier_write_rejection() -> None:
    """The worker is idle. Only written data wait for a flush, and writers are throttled before memory runs out."""
    waiting: list[int] = []
    for reads in (0, 4):
        options = replace(ROOMY, memory_bytes=64 << 20)
        engine, keys = with_tables(3000, bytes(16000), options)
        number = 0
        while not engine.read_only:
            engine.multi_get([keys[(number * reads + each) % len(keys)] for each in range(reads)])
            engine.apply([b"w%05d" % number], [bytes(16000)])
            engine.commit()
            number += 1
        assert engine.rest_seconds > 0.01
        waiting.append(engine.stats()["frozen_memtables"])
    assert waiting[1] == waiting[0] > 5


def test_evicted_rows_are_freed_without_any_writes() -> None:
    engine, keys = with_tables(30_000, bytes(100), ROOMY)
    for begin in range(0, len(keys), 5000):
        engine.multi_get(keys[begin : begin + 5000])
        assert engine.stats()["memory_bytes"] < ROOMY.memory_bytes
    assert sum(map(len, engine._memtables.to_free)) < 1000


def test_scans_and_snapshots_bypass_the_cache() -> None:
    engine, keys = with_tables(500, b"v", PLAIN)
    assert None not in engine.multi_get(keys)
    assert state_of(engine) == dict.fromkeys(keys, b"v")
    assert engine.stats()["keys"] == 500


def test_large_records_after_small_ones_stay_within_capacity() -> None:
    options = replace(PLAIN, memory_bytes=16 << 20)
    engine, worker = opened(MemoryDisk(), options)
    for number in range(30_000):
        engine.apply([b"%06d" % number], [bytes(100)])
        if number % 100 == 0:
            engine.commit()
            worker.drain()
    for number in range(40):
        put(engine, *(b"%02d/%d" % (number, key) for key in range(256)), record=bytes(10_000))
        engine.flush_due()
        worker.drain()
        assert engine.stats()["memory_bytes"] < options.memory_bytes


def test_flushed_memtables_do_not_pile_up_behind_large_commits() -> None:
    engine, worker = opened(MemoryDisk(), PLAIN)
    waiting: list[int] = []
    for number in range(60):
        put(engine, *(b"%02d/%d" % (number, key) for key in range(2000)), record=bytes(1000))
        engine.flush_due()
        worker.drain()
        waiting.append(sum(each.memory_bytes for each in engine._memtables.to_free))
    assert max(waiting) < 2 * 2000 * 1200


def test_row_cache_is_empty_during_a_large_flush_backlog() -> None:
    engine, keys = with_tables(500, bytes(1000), ROOMY)
    assert None not in engine.multi_get(keys)
    for number in range(6):
        put(engine, b"new", record=b"%d" % number * 1000)
        engine.flush()
    assert engine.get(b"new") == b"5" * 1000
    for number in range(6, 12):
        put(engine, *(b"%d/%d" % (number, key) for key in range(400)), record=bytes(2000))
    assert engine.stats()["frozen_memtables"] > 3
    assert engine._row_cache.memory_bytes == 0
    put(engine, b"new", record=b"newest")
    assert engine.multi_get([b"new", keys[0]]) == [b"newest", bytes(1000)]
    assert engine._row_cache.memory_bytes == 0


def with_a_flushed_memtable(count: int, writes: int = 2) -> tuple[LsmEngine, list[bytes]]:
    """Return an engine and its keys. Its last memtable is flushed, but no record has moved to the row cache yet.

    Each key was written ``writes`` times.
    """
    engine, worker = opened(MemoryDisk(), ROOMY)
    keys = [b"%05d" % number for number in range(count)]
    for _ in range(writes):
        engine.apply(keys, [b"old"] * count)
    engine.flush()
    worker.drain()
    return engine, keys


def test_flushed_records_move_to_the_row_cache_incrementally() -> None:
    engine, keys = with_a_flushed_memtable(3000)
    cached = [0]
    while engine._memtables.flushed is not None:
        put(engine, b"new")
        cached.append(sum(1 for _ in engine._row_cache.items()))
    assert {after - before for before, after in pairwise(cached[:-1])} == {16}
    before = looks(engine)
    assert engine.multi_get(keys) == [b"old"] * len(keys)
    assert looks(engine) == before


def test_records_written_once_are_freed_instead_of_cached() -> None:
    engine, keys = with_a_flushed_memtable(3000, writes=1)
    left = [engine._memtables.immutable_bytes]
    while engine._memtables.flushed is not None:
        put(engine, b"new")
        left.append(engine._memtables.immutable_bytes)
    assert all(before > after for before, after in pairwise(left))
    assert left[-1] == 0 < left[-2]
    assert not list(engine._row_cache.items())
    assert engine.multi_get(keys) == [b"old"] * len(keys)


@pytest.mark.parametrize(("again", "is_handed_on"), [(187, False), (188, True)])
def test_memtable_is_cached_if_one_key_in_sixteen_was_rewritten(again: int, is_handed_on: bool) -> None:
    engine, worker = opened(MemoryDisk(), ROOMY)
    keys = [b"%05d" % number for number in range(3000)]
    engine.apply(keys, [b"old"] * len(keys))
    engine.apply(keys[:again], [b"old"] * again)
    engine.flush()
    worker.drain()
    engine.commit()
    assert bool(list(engine._row_cache.items())) is is_handed_on


def test_idle_commits_cache_more_rows_and_a_large_commit_a_bounded_number() -> None:
    engine, _ = with_a_flushed_memtable(3000)
    engine.commit()
    assert sum(1 for _ in engine._row_cache.items()) == 512
    put(engine, b"large", record=bytes(1 << 19))
    assert sum(1 for _ in engine._row_cache.items()) == 512 + 1024


@pytest.mark.parametrize("is_frozen", [False, True])
def test_records_overwritten_meanwhile_do_not_reappear(is_frozen: bool) -> None:
    engine, keys = with_a_flushed_memtable(40)
    engine.apply(keys[:10], [b"new"] * 10)
    engine.purge(keys[10:20])
    if is_frozen:
        engine.flush()
    else:
        engine.drop_range(keys[20], keys[30])
    while engine._memtables.flushed is not None:
        engine.commit()
    gone = 10 if is_frozen else 20
    expected = [b"new"] * 10 + [None] * gone + [b"old"] * (30 - gone)
    assert engine.multi_get(keys) == expected
    assert not {key for key, _ in engine._row_cache.items()}.intersection(keys[:20])


def test_large_record_that_is_overwritten_and_read_in_turn_is_loaded_once_per_flush() -> None:
    _, engine, worker = flushed(options=ROOMY)
    put(engine, b"hot", record=bytes(10_000))
    for turn in range(5):
        engine.flush()
        worker.drain()
        misses = engine.stats()["cache_misses"]
        for number in range(10):
            (before,) = engine.multi_get([b"hot"])
            assert engine.get(b"hot") == before
            put(engine, b"hot", record=bytes([turn, number]) * 5000)
        assert engine.stats()["cache_misses"] - misses <= 1
    assert engine.stats()["cache_bytes"] == 0
