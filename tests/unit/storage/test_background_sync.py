"""The LSM engine with its fsyncs in the background: nothing blocks, and every crash leaves a valid state."""

from random import Random

import pytest

from kvbus.core.tick import Tick
from kvbus.node.group_commit import GroupCommit
from kvbus.ports.raft_log import HardState
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.syncer import VirtualSyncer
from kvbus.store.range_removal import prepare_range_drop
from kvbus_storage import EngineOptions
from tests.unit.storage.lsm_workload import KEYS, TINY, opened, state_of, used_bytes

pytestmark = pytest.mark.tier("data")


class Bench:
    """An engine whose fsyncs end only when the test calls ``end_sync``."""

    def __init__(self, options=TINY):
        self.disk = MemoryDisk()
        self.engine, self.worker = opened(self.disk, options)
        self.syncer = VirtualSyncer(lambda end: None, lambda: None)
        self.commits = GroupCommit(self.engine, {}, self.syncer)

    def end_sync(self):
        self.syncer.has_ended = self.syncer.is_busy
        tick = Tick(0.0, 0)
        self.commits.report(tick)
        return tick

    def settle(self):
        self.engine.begin_commit()
        while self.engine.is_syncing:
            self.end_sync()
            self.engine.begin_commit()


@pytest.mark.parametrize("seed", range(6))
def test_flushes_and_compactions_never_block_and_survive_a_power_failure_at_any_step(seed):
    rng, bench = Random(seed), Bench()
    engine, states, terms = bench.engine, [(0, {})], [(0, 0)]

    def put():
        key, record = rng.choice(KEYS), rng.randbytes(rng.choice((1, 30, 600)))
        states.append((engine.apply([key], [record]), {**states[-1][1], key: record}))

    def vote():
        terms.append((engine.raft_log.save_hard_state(1, HardState(len(terms), 1)), len(terms)))

    def check():
        if rng.random() < 0.25:
            recovered, _ = opened(bench.disk.crash(rng))
            assert recovered.recovered_lsn >= engine.durable_lsn
            assert state_of(recovered) == [state for lsn, state in states if lsn <= recovered.recovered_lsn][-1]
            term = [term for lsn, term in terms if lsn <= recovered.recovered_lsn][-1]
            assert recovered.raft_log.hard_state(1).term == term

    bench.disk.on_step = check
    on_loop = [put] * 3 + [engine.begin_commit] * 4 + [bench.worker.tell] * 3 + [engine.flush_due, engine.compact_due]
    for _ in range(400):
        syncs = bench.disk.syncs
        if not engine.read_only:
            rng.choice([vote, engine.flush] if rng.random() < 0.08 else on_loop)()
        assert bench.disk.syncs == syncs
        assert state_of(engine) == states[-1][1]
        rng.choice([bench.end_sync, bench.end_sync, bench.worker.do])()
    assert engine.stats()["flushes"] > 2
    assert engine.stats()["compactions"] > 0
    assert bench.syncer.blocking_waits == 0


def test_nothing_is_written_while_an_fsync_is_in_flight_and_later_batches_share_the_next_one():
    bench = Bench()
    engine = bench.engine
    engine.apply([b"a"], [b"0"])
    bench.settle()
    first = engine.apply([b"a"], [b"1"])
    engine.begin_commit()
    writes = bench.disk.writes
    engine.apply([b"b"], [b"2"])
    last = engine.apply([b"c"], [b"3"])
    engine.begin_commit()
    engine.flush_due()
    assert bench.disk.writes == writes
    assert bench.end_sync().persisted == first
    engine.begin_commit()
    assert bench.end_sync().persisted == last


def test_a_failed_fsync_stops_the_engine():
    bench = Bench()
    bench.engine.apply([b"a"], [b"0"])
    bench.settle()
    lsn = bench.engine.apply([b"a"], [b"1"])
    bench.engine.begin_commit()
    bench.disk.fail_sync = True
    with pytest.raises(OSError, match="Input/output"):
        bench.end_sync()
    bench.disk.fail_sync = False
    with pytest.raises(OSError, match="stopped"):
        bench.engine.commit()
    assert bench.engine.durable_lsn < lsn


def test_a_rollback_by_a_job_is_reported_before_the_reuse_of_its_lsns():
    bench = Bench()
    engine = bench.engine
    engine.raft_log.save_hard_state(1, HardState(1, 1))
    bench.settle()
    engine.flush()
    bench.settle()
    assert bench.worker.do()
    kept, lost = engine.durable_lsn, engine.apply([b"a"], [b"1"])
    bench.disk.capacity_bytes = used_bytes(bench.disk)
    engine.flush_due()
    bench.disk.capacity_bytes = None
    # The flush logs the Raft group again, with the LSN of the lost batch.
    bench.worker.tell()
    engine.commit()
    assert engine.durable_lsn >= lost
    first, second = bench.end_sync(), bench.end_sync()
    assert (first.persisted, first.append_failed) == (kept, True)
    assert (second.persisted, second.append_failed) == (engine.durable_lsn, False)


def test_commits_block_while_a_range_deletion_waits_for_an_idle_log():
    bench = Bench()
    bench.engine.apply([b"a"], [b"1"])
    assert not bench.commits.must_block
    assert not prepare_range_drop(bench.engine)
    assert bench.commits.must_block
    bench.commits.commit()
    assert prepare_range_drop(bench.engine)


@pytest.mark.parametrize("sync", ["interval", "none"])
def test_other_durability_settings_keep_blocking_commits(sync):
    assert Bench(EngineOptions(sync=sync)).commits.must_block


@pytest.mark.parametrize("sync", ["batch", "interval"])
def test_periodic_commit_on_a_full_disk_is_reported_as_a_rollback(sync):
    bench = Bench(EngineOptions(sync=sync))
    durable_lsn = bench.engine.apply([b"a"], [b"1"])
    bench.engine.commit()
    bench.engine.apply([b"b"], [b"2"])
    bench.disk.capacity_bytes = used_bytes(bench.disk)
    bench.commits.poll()
    tick = bench.end_sync()
    assert (tick.append_failed, tick.persisted) == (True, durable_lsn)
    assert state_of(bench.engine) == {b"a": b"1"}
