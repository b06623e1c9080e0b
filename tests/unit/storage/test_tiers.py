"""Keyspaces of large records get tiered compactions, which write little and keep all data."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions
from kvbus_storage.lsm.compaction_picker import CompactionPicker, ManualCompaction
from kvbus_storage.lsm.maintenance import Maintenance
from kvbus_storage.lsm.shape.guards import choose_guards, tiered_intervals
from kvbus_storage.lsm.shape.tiers import ROOM_FACTOR, backlog_of
from tests.unit.storage.lsm_workload import TIERED, TIERED_KEYS, Clock, Witness, Workload, opened, settle, state_of

pytestmark = pytest.mark.tier("data")


BUDGET = 1 << 20
OPTIONS = EngineOptions(
    memory_bytes=BUDGET, level1_bytes=BUDGET, table_bytes=BUDGET // 8, guard_bytes=BUDGET // 16, compression="none"
)
"""The default proportions, except for larger tables."""
SMALL_OPTIONS = EngineOptions(
    level0_runs=2, level1_bytes=4096, level_ratio=3, table_bytes=1024, guard_bytes=1024, large_record_bytes=100
)
LARGE, SMALL = b"big/", b"few/"


@pytest.fixture
def merges(monkeypatch):
    """Count the tiered compactions that engines start, by their output level."""
    original, counts = Maintenance._pick, Counter()

    def pick(self):
        if (compaction := original(self)) is not None and compaction.is_tiered:
            counts[compaction.output_level] += 1
        return compaction

    monkeypatch.setattr(Maintenance, "_pick", pick)
    return counts


class Store:
    """An engine whose background jobs keep up, and a dict with its expected contents."""

    def __init__(self, options, seed=0):
        self.disk, self.clock, self.random, self.expected = MemoryDisk(), Clock(), Random(seed), {}
        self.options = replace(options, compaction_bytes_s=1 << 40)
        self.restart()

    @property
    def levels(self):
        return self.engine._catalog.levels

    def restart(self):
        self.disk = self.disk.kill()
        self.engine, self.worker = opened(self.disk, self.options, self.clock)

    def put(self, prefix, numbers, size):
        pairs = {prefix + b"%05d" % number: self.random.randbytes(8).ljust(size) for number in numbers}
        self.expected |= pairs
        self.engine.apply(list(pairs), list(pairs.values()))
        self.engine.commit()

    def purge(self, prefix, numbers):
        keys = [prefix + b"%05d" % number for number in numbers]
        self.engine.purge(keys)
        self.engine.commit()
        for key in keys:
            self.expected.pop(key, None)

    def flush(self):
        self.engine.flush()
        settle(self.engine, self.worker)

    def fill(self, prefix, count, size, per_flush):
        numbers = self.random.sample(range(count), count)
        for begin in range(0, count, per_flush):
            self.put(prefix, numbers[begin : begin + per_flush], size)
            self.flush()

    def overwrite(self, prefix, count, size, per_flush):
        self.put(prefix, self.random.sample(range(count), per_flush), size)
        self.flush()

    def check(self):
        self.engine.check_invariants()
        assert state_of(self.engine) == self.expected
        snapshot = self.engine.snapshot()
        assert {key: snapshot.get(key) for key in self.expected} == self.expected


def tiered_store(seed=0):
    """Return a store of ten times ``level1_bytes``, with many runs in level 0."""
    store = Store(SMALL_OPTIONS, seed)
    store.fill(LARGE, 200, 200, per_flush=20)
    for _ in range(30):
        store.overwrite(LARGE, 200, 200, per_flush=6)
    assert tiered_intervals(store.levels.guards)
    return store


def test_overwrites_of_ten_budgets_write_little_in_bounded_space():
    store, size, per_flush = Store(OPTIONS), 8000, 16
    count = 10 * BUDGET // size
    store.fill(LARGE, count, size, per_flush=4 * per_flush)
    samples = []
    for _ in range(200):
        store.overwrite(LARGE, count, size, per_flush)
        samples.append(store.engine.stats())
    steady = samples[80:]
    first, last = (stats["flushed_bytes"] + stats["compacted_bytes"] for stats in (steady[0], steady[-1]))
    assert (last - first) / ((len(steady) - 1) * per_flush * size) < 3.5
    assert max(stats["table_bytes"] for stats in steady) < 1.5 * count * size
    assert max(stats["level0_depth"] for stats in steady) <= 3 * OPTIONS.level0_runs
    assert not any(stats["throttled_by_level0"] for stats in samples)
    store.check()


def test_small_records_beside_large_ones_stay_levelled():
    store = tiered_store()
    store.fill(SMALL, 600, 10, per_flush=100)
    for _ in range(30):
        store.put(SMALL, store.random.sample(range(600), 20), 10)
        store.overwrite(LARGE, 200, 200, per_flush=6)
        assert not any(table.first_key < SMALL <= table.last_key for table in store.levels.tables())
        for key in (SMALL + b"00000", SMALL + b"00300"):
            assert sum(run.table_of(key) is not None for run in store.levels.level(0)) < SMALL_OPTIONS.level0_runs
    assert SMALL not in store.levels.guards
    store.check()


def test_keyspace_stays_tiered_until_it_is_well_below_the_thresholds():
    levels = tiered_store().levels
    stored_bytes = sum(table.meta.data_bytes for table in levels.tables())

    def is_tiered(guards, **options):
        chosen = choose_guards(levels.changed((), (), guards), replace(SMALL_OPTIONS, **options))
        return bool(tiered_intervals(chosen))

    for nearly in ({"large_record_bytes": 300}, {"level1_bytes": stored_bytes * 2 // 3}):
        assert is_tiered(levels.guards, **nearly)
        assert not is_tiered((), **nearly)
    assert not is_tiered(levels.guards, large_record_bytes=500)
    assert not is_tiered(levels.guards, level1_bytes=2 * stored_bytes)


def test_guards_settle():
    levels = tiered_store().levels.changed((), (), ())
    for _ in range(8):
        levels = levels.changed((), (), choose_guards(levels, SMALL_OPTIONS))
    assert choose_guards(levels, SMALL_OPTIONS) == list(levels.guards)
    assert len(tiered_intervals(levels.guards)) >= 8


def test_writers_are_slowed_down_at_the_same_depth_as_with_levels():
    assert [backlog_of(depth, 4) for depth in (1, 12, 13, 15, 16, 17, 40)] == [0, 0, 4, 12, 16, 17, 40]


@pytest.mark.parametrize("trouble", ["full disk", "corrupt table"])
def test_tiers_give_way_to_levelled_compactions(trouble):
    levels, picker, excluded = tiered_store().levels, CompactionPicker(SMALL_OPTIONS), []
    assert picker.pick(levels) is None
    assert picker.backlog(levels) < picker.depth(levels)
    if trouble == "full disk":
        picker.max_bytes = ROOM_FACTOR * SMALL_OPTIONS.level1_bytes - 1
    else:
        excluded.append(levels.runs[-1].tables[0].number)
    assert picker.backlog(levels, excluded) == picker.depth(levels)
    assert not picker.pick(levels, excluded).is_tiered


def test_frequent_small_flushes_do_not_rewrite_the_base(merges):
    store = Store(SMALL_OPTIONS)
    store.fill(LARGE, 200, 200, per_flush=20)
    store.engine.compact()
    store.flush()
    merges.clear()
    for _ in range(60):
        store.put(LARGE, [0], 8)
        store.flush()
        assert store.engine.stats()["level0_depth"] <= 3 * SMALL_OPTIONS.level0_runs
    assert set(merges) == {0}


def test_manual_compaction_does_not_lose_track_of_runs_that_are_due_for_a_merge():
    store = Store(SMALL_OPTIONS)
    store.fill(LARGE, 200, 200, per_flush=20)
    store.engine.compact()
    store.flush()
    store.engine._maintenance.throttle.delay_compactions()
    for _ in range(2 * SMALL_OPTIONS.level0_runs):
        store.put(LARGE, [0], 200)
        store.flush()
    picker = CompactionPicker(SMALL_OPTIONS)
    assert picker.pick(store.levels).output_level == 0
    assert picker.pick(store.levels, manual=ManualCompaction()).output_level >= 2


def test_store_that_outgrows_its_base_keeps_compactions_small(monkeypatch):
    original, sizes = CompactionPicker.pick, []

    def pick(self, *arguments):
        if (compaction := original(self, *arguments)) is not None:
            sizes.append(compaction.needed_bytes)
        return compaction

    monkeypatch.setattr(CompactionPicker, "pick", pick)
    store = Store(replace(SMALL_OPTIONS, level_ratio=10))
    store.fill(LARGE, 1000, 500, per_flush=8)
    assert store.engine.stats()["level3_bytes"] > store.engine.stats()["level2_bytes"] > 0
    assert max(sizes) <= ROOM_FACTOR * SMALL_OPTIONS.level1_bytes
    store.check()


@pytest.mark.parametrize("seed", range(2))
def test_changing_workloads_match_a_model(seed, merges):
    store = Store(replace(SMALL_OPTIONS, level0_runs=1 + seed % 2), seed)
    random = store.random
    for _ in range(8):
        prefix, size, per_flush = (
            random.choice((LARGE, LARGE, SMALL)),
            random.choice((5, 300, 300)),
            random.randint(2, 25),
        )
        low = random.choice((0, 0, 200))
        numbers = range(low, low + random.choice((30, 300)))
        for _ in range(15):
            store.put(prefix, random.sample(numbers, per_flush), size)
            store.purge(random.choice((LARGE, SMALL)), random.sample(numbers, random.choice((0, 1, 10))))
            store.engine.flush()
            # The worker often falls behind, so that the guards change while level 0 is deep.
            for _ in range(random.choice((2, 2, 40))):
                store.engine.compact_due()
                store.worker.work()
        store.check()
        if random.random() < 0.3:
            store.restart()
        store.clock.now_s += random.choice((0, 100))
        store.flush()
        store.check()
    assert merges[0]
    assert merges.total() > merges[0]
    store.engine.compact()
    store.flush()
    assert len(store.levels.runs) == 1
    store.check()


def test_power_cut_at_any_step_of_tiered_compactions_loses_nothing(merges):
    workload = Workload(1, TIERED, TIERED_KEYS)
    workload.drops = False
    while not merges:
        workload.step()
    witness, random = Witness(workload), Random(1)

    def cut_power():
        # The witness compacts its images, and those merges must not count.
        counts = merges.copy()
        witness.check(workload.disk.crash(random))
        merges.clear()
        merges.update(counts)

    workload.disk.on_step = cut_power
    merges.clear()
    while not (merges[0] and merges.total() > merges[0]):
        workload.put()
        workload.flush()
        settle(workload.engine, workload.worker)
    assert witness.images > 10
