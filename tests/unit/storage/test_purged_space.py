"""A node's once-per-second maintenance reclaims the space of purged keys without an operator command."""

from dataclasses import replace

import pytest

from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, LsmEngine
from kvbus_storage.lsm.shape.guards import tiered_intervals
from kvbus_storage.table.table import Table
from tests.unit.storage.lsm_workload import Clock, LateWorker, opened, settle, state_of

PLAIN = EngineOptions(
    memory_bytes=1 << 24, table_bytes=1 << 17, level1_bytes=1 << 20, guard_bytes=1 << 18, compression="none"
)
BATCH = 256


def key(number: int) -> bytes:
    return b"%08x" % (number * 2654435761 % 2**32)


def pass_time(engine: LsmEngine, worker: LateWorker, clock: Clock, seconds: int) -> None:
    for _ in range(seconds):
        clock.now_s += 1
        engine.flush_due()
        engine.compact_due()
        worker.drain()


def write(engine: LsmEngine, numbers: range) -> None:
    for begin in range(numbers.start, numbers.stop, BATCH):
        keys = [key(number) for number in numbers[begin - numbers.start :][:BATCH]]
        engine.apply(keys, [each * 12 for each in keys])
        engine.commit()


def purge(engine: LsmEngine, numbers: range) -> None:
    for begin in range(0, len(numbers), BATCH):
        engine.purge([key(number) for number in numbers[begin : begin + BATCH]])
        engine.commit()


@pytest.mark.parametrize("others", [0, 20_000])
def test_space_of_many_purged_keys_is_reclaimed_within_about_a_minute(others: int) -> None:
    clock = Clock()
    engine, worker = opened(MemoryDisk(), PLAIN, clock)
    write(engine, range(others))
    engine.flush()
    pass_time(engine, worker, clock, 5)
    before = engine.stats()
    write(engine, range(others, others + 5000))
    engine.flush()
    pass_time(engine, worker, clock, 5)
    assert engine.stats()["table_bytes"] > before["table_bytes"] + 250_000
    full = engine.stats()
    purge(engine, range(others, others + 5000))
    pass_time(engine, worker, clock, 65)
    after = engine.stats()
    assert after["keys"] == others
    assert after["table_bytes"] <= before["table_bytes"] * 1.01
    assert after["flushes"] == full["flushes"] + 1
    assert after["compacted_bytes"] - full["compacted_bytes"] <= 2.5 * before["table_bytes"]
    assert len(state_of(engine)) == others


def test_tombstones_recovered_from_the_log_reclaim_space() -> None:
    disk, clock = MemoryDisk(), Clock()
    engine, worker = opened(disk, PLAIN, clock)
    write(engine, range(5000))
    engine.flush()
    pass_time(engine, worker, clock, 5)
    purge(engine, range(5000))
    engine, worker = opened(disk.kill(), PLAIN, clock)
    pass_time(engine, worker, clock, 65)
    assert engine.stats()["table_bytes"] == 0


def test_few_tombstones_trigger_no_flush_or_compaction() -> None:
    clock = Clock()
    engine, worker = opened(MemoryDisk(), replace(PLAIN, level0_runs=9), clock)
    write(engine, range(20_000))
    engine.flush()
    pass_time(engine, worker, clock, 5)
    before = engine.stats()
    purge(engine, range(999))
    pass_time(engine, worker, clock, 3000)
    assert engine.stats()["flushes"] == before["flushes"]
    engine.flush()
    pass_time(engine, worker, clock, 100)
    assert engine.stats()["compactions"] == before["compactions"]
    assert engine.stats()["flushes"] == before["flushes"] + 1


def test_tombstones_of_consecutive_flushes_share_one_compaction() -> None:
    clock = Clock()
    engine, worker = opened(MemoryDisk(), EngineOptions(), clock)
    keys = [b"%05d" % number for number in range(4000)]
    engine.apply(keys, keys)
    for part in (keys[::4], keys[1::4], keys[2::4]):
        engine.flush()
        engine.purge(part)
        settle(engine, worker)
    assert engine.stats()["compactions"] == 0
    clock.now_s += 61
    settle(engine, worker)
    assert (engine.stats()["compactions"], engine.stats()["keys"]) == (1, 1000)


def test_short_lived_records_are_compacted_rarely_until_the_deletes_end() -> None:
    clock = Clock()
    engine, worker = opened(MemoryDisk(), EngineOptions(), clock)
    batches = [[b"%04d/%02d" % (number, batch) for number in range(1000)] for batch in range(21)]
    for batch, keys in enumerate(batches):
        engine.flush()
        engine.apply(keys, keys)
        if batch % 3 == 1:
            engine.purge(batches[batch - 1])
        clock.now_s += 5
        settle(engine, worker)
        assert engine.stats()["level0_depth"] < 8
    assert engine.stats()["compactions"] == 2
    clock.now_s += 100
    settle(engine, worker)
    assert engine.stats()["level0_depth"] == 0


def with_large_values_among_small_keys(clock: Clock) -> tuple[LsmEngine, LateWorker, list[bytes]]:
    engine, worker = opened(MemoryDisk(), PLAIN, clock)
    write(engine, range(2000))
    large = [key(number) for number in range(2000, 2040)]
    engine.apply(large, [bytes(50_000)] * len(large))
    engine.flush()
    engine.compact()
    pass_time(engine, worker, clock, 5)
    return engine, worker, large


@pytest.mark.parametrize("is_overwritten", [False, True])
def test_idle_engine_frees_large_values_that_few_entries_hide(is_overwritten: bool) -> None:
    clock = Clock()
    engine, worker, large = with_large_values_among_small_keys(clock)
    if is_overwritten:
        engine.apply(large, large)
    else:
        engine.purge(large)
    expected = state_of(engine)
    engine.flush()
    pass_time(engine, worker, clock, 60)
    assert engine.stats()["table_bytes"] < 300_000
    assert state_of(engine) == expected
    compactions = engine.stats()["compactions"]
    pass_time(engine, worker, clock, 1000)
    assert engine.stats()["compactions"] == compactions


def test_busy_engine_frees_nearly_dead_tables_after_some_minutes() -> None:
    clock = Clock()
    engine, worker, large = with_large_values_among_small_keys(clock)
    engine.apply(large, [bytes(50_000)] * len(large))
    engine.flush()
    sizes = []
    for number in range(70):
        engine.apply([b"~%d" % number], [bytes(5000)])
        pass_time(engine, worker, clock, 10)
        sizes.append(engine.stats()["table_bytes"])
    assert sizes[30] > 4_000_000
    assert sizes[-1] < 2_500_000


TIERED = replace(PLAIN, level1_bytes=1 << 18, guard_bytes=1 << 16)
LARGE_KEYS, LARGE_BYTES = [b"big/" + key(number) for number in range(250)], 8000


def with_large_values(options: EngineOptions, clock: Clock) -> tuple[LsmEngine, LateWorker]:
    engine, worker = opened(MemoryDisk(), options, clock)
    for half in (LARGE_KEYS[::2], LARGE_KEYS[1::2]):
        engine.apply(half, [bytes(LARGE_BYTES)] * len(half))
        engine.flush()
        settle(engine, worker)
    engine.compact()
    pass_time(engine, worker, clock, 5)
    assert bool(tiered_intervals(engine._catalog.levels.guards)) == (options.level1_bytes < PLAIN.level1_bytes)
    return engine, worker


def write_lightly(engine: LsmEngine, worker: LateWorker, clock: Clock, seconds: int) -> None:
    for number in range(seconds // 10):
        engine.apply([b"~%d" % number], [bytes(5000)])
        pass_time(engine, worker, clock, 10)


@pytest.fixture
def blocks_read(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """List the table and the number of each block that the event loop reads."""
    original, blocks = Table._read_block, []
    monkeypatch.setattr(Table, "_read_block", lambda self, at: blocks.append((self.number, at)) or original(self, at))
    return blocks


@pytest.mark.parametrize("options", [TIERED, replace(PLAIN, level1_bytes=1 << 22)], ids=["tiered", "levelled"])
@pytest.mark.parametrize("is_put_flushed", [False, True])
def test_deletes_of_small_keys_do_not_rewrite_large_values(options: EngineOptions, is_put_flushed: bool) -> None:
    clock = Clock()
    engine, worker = with_large_values(options, clock)
    before, small = engine.stats()["compacted_bytes"], [b"big/" + key(number) for number in range(1000, 1100)]
    engine.apply(small, small)
    if is_put_flushed:
        engine.flush()
    engine.purge(small)
    engine.flush()
    pass_time(engine, worker, clock, 60)
    assert engine.stats()["compacted_bytes"] - before < 50_000


@pytest.mark.parametrize("large_runs", [1, 4, 7])
def test_tiny_flushes_do_not_rewrite_the_large_runs_of_level_0(large_runs: int) -> None:
    clock = Clock()
    engine, worker = with_large_values(replace(TIERED, level1_bytes=1 << 19), clock)
    for run in range(large_runs):
        engine.apply([b"big/8/%d" % run], [bytes(LARGE_BYTES)])
        engine.flush()
        settle(engine, worker)
    before = engine.stats()["compacted_bytes"]
    for number in range(9):
        engine.apply([b"big/8/tiny"], [b"%d" % number])
        engine.flush()
        settle(engine, worker)
    assert 0 < engine.stats()["compacted_bytes"] - before < LARGE_BYTES


@pytest.mark.parametrize("percent", [35, 55, 70, 100])
@pytest.mark.parametrize("new_bytes", [None, 10, 2000, 4000])
def test_large_values_that_shrink_under_light_writes_return_their_space(percent: int, new_bytes: int | None) -> None:
    clock = Clock()
    engine, worker = with_large_values(TIERED, clock)
    changed = LARGE_KEYS[: len(LARGE_KEYS) * percent // 100]
    if new_bytes is None:
        engine.purge(changed)
    else:
        engine.apply(changed, [bytes(new_bytes)] * len(changed))
    expected = state_of(engine)
    engine.flush()
    write_lightly(engine, worker, clock, 30)
    assert engine.stats()["table_bytes"] <= 1.5 * sum(map(len, expected.values())) + 20_000
    assert state_of(engine).items() >= expected.items()


def test_overwrites_of_equal_size_cause_no_search_under_writes(blocks_read: list[tuple[int, int]]) -> None:
    clock = Clock()
    engine, worker = with_large_values(TIERED, clock)
    before = engine.stats()["compactions"]
    engine.apply(LARGE_KEYS[:25], [bytes(LARGE_BYTES)] * 25)
    engine.flush()
    write_lightly(engine, worker, clock, 60)
    assert (engine.stats()["compactions"], blocks_read) == (before, [])


@pytest.mark.parametrize("flushed", [[b"~other"], [b"big/0", b"big/g"]], ids=["elsewhere", "around"])
def test_flush_does_not_make_the_engine_read_its_tables_again(
    flushed: list[bytes], blocks_read: list[tuple[int, int]]
) -> None:
    clock = Clock()
    engine, worker = with_large_values(TIERED, clock)
    engine.apply(LARGE_KEYS[:20], [bytes(LARGE_BYTES)] * 20)
    engine.flush()
    pass_time(engine, worker, clock, 60)
    assert blocks_read
    blocks_read.clear()
    engine.apply(flushed, flushed)
    engine.flush()
    pass_time(engine, worker, clock, 60)
    # Only a table that nothing has overlapped before is sampled now.
    assert len({number for number, _ in blocks_read}) <= (0 if len(flushed) == 1 else 3)
