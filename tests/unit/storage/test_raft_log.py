"""Raft logs in the engine's commit log: truncated entries stay deleted, and durable Raft state is never lost."""

from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from kvbus.errors import ReadOnly
from kvbus.ports.engine import Engine
from kvbus.ports.raft_log import HardState
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, open_engine, open_lsm
from kvbus_storage.log.format import HEADER_BYTES, RECORD_HEAD_BYTES, Kind, encode_record_head, segment_name
from kvbus_storage.options import SyncPolicy
from kvbus_storage.raft_log import SegmentRaftLog
from tests.unit.storage.raft_log_model import Model, act, check
from tests.workers import HandWorker

SMALL = EngineOptions(segment_bytes=4096, rewrite_ratio=2, memory_bytes=1 << 20, level0_runs=2)
LOWEST, HIGHEST = b"", b"\xff" * 40

Open = Callable[[MemoryDisk, HandWorker], Engine]
ENGINES: dict[str, Open] = {
    "lsm": lambda disk, worker: open_lsm(disk, SMALL, worker),
    "memory": lambda disk, worker: open_engine(disk, SMALL),
}


@pytest.fixture(params=list(ENGINES))
def opened(request: pytest.FixtureRequest) -> Open:
    return ENGINES[request.param]


def fill(engine: Engine, worker: HandWorker, segments: int) -> None:
    """Fill the first ``segments`` segments and run the flushes that are due."""
    for number in range(segments):
        engine.apply([b"filler%d" % number], [bytes(5000)])
        engine.commit()
        engine.flush_due()
        while worker.work():
            engine.flush_due()


def test_entries_terms_and_votes_survive_a_restart(opened: Open) -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = opened(disk, worker)
    log = engine.raft_log
    assert (log.groups(), log.first_index(7), log.last_index(7), log.hard_state(7)) == ([], 1, 0, (0, 0))
    log.save_hard_state(7, HardState(3, 2))
    log.append(7, 1, [1, 1, 3], [b"a", b"b", b"c"])
    engine.commit()
    log = opened(disk.kill(), worker).raft_log
    assert (log.groups(), log.hard_state(7), log.last_index(7)) == ([7], HardState(3, 2), 3)
    assert log.entries(7, 1, 3) == [b"a", b"b", b"c"]
    assert [log.term(7, index) for index in range(4)] == [0, 1, 1, 3]
    for missing in (lambda: log.term(7, 4), lambda: log.entries(7, 0, 1), lambda: log.entries(7, 3, 4)):
        with pytest.raises(IndexError, match="keeps entries 1 to 3"):
            missing()


def test_a_truncated_suffix_does_not_come_back(opened: Open) -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = opened(disk, worker)
    engine.raft_log.append(1, 1, [1, 1, 1, 1], [b"a", b"b", b"c", b"d"])
    engine.raft_log.append(1, 3, [2], [b"C"])
    engine.raft_log.append(2, 1, [1, 1], [b"x", b"y"])
    engine.raft_log.append(2, 2, [], [])
    engine.commit()
    for image in (disk, disk.kill()):
        log = opened(image, worker).raft_log
        assert (log.last_index(1), log.entries(1, 1, 3), log.term(1, 3)) == (3, [b"a", b"b", b"C"], 2)
        assert (log.last_index(2), log.entries(2, 1, 1)) == (1, [b"x"])


def test_gap_and_rewrite_of_applied_entries_are_rejected(opened: Open) -> None:
    engine = opened(MemoryDisk(), HandWorker())
    log = engine.raft_log
    log.append(1, 1, [1, 1], [b"a", b"b"])
    log.apply(1, 1, [b"k"], [b"a"])
    for first in (0, 1, 4):
        with pytest.raises(IndexError, match="can append at indexes 2 to 3"):
            log.append(1, first, [1], [b"z"])
    with pytest.raises(IndexError, match="has applied up to 1"):
        log.apply(1, 1, [], [])
    assert log.entries(1, 1, 2) == [b"a", b"b"]


def test_an_idle_groups_vote_and_entries_survive_the_removal_of_their_segments() -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = open_lsm(disk, SMALL, worker)
    engine.raft_log.save_hard_state(5, HardState(9, 3))
    engine.raft_log.append(6, 1, [1, 2, 2], [b"a", b"b", b"c"])
    engine.raft_log.trim(6, 1, 1)
    fill(engine, worker, 2)
    engine.raft_log.append(6, 4, [2], [b"d"])
    fill(engine, worker, 6)
    assert segment_name(1) not in disk.list()
    for image in (disk.kill(), disk.crash(Random(1))):
        log = open_lsm(image, SMALL, worker).raft_log
        assert log.hard_state(5) == HardState(9, 3)
        assert (log.first_index(6), log.entries(6, 2, 4), log.term(6, 1)) == (2, [b"b", b"c", b"d"], 1)


def test_nothing_unapplied_is_applied_by_replay(opened: Open) -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = opened(disk, worker)
    engine.raft_log.append(1, 1, [1, 1, 1], [b"put k 1", b"put k 2", b"put k 3"])
    engine.raft_log.apply(1, 2, [b"k"], [b"2"])
    engine.commit()
    fill(engine, worker, 3)
    for image in (disk.kill(), disk.kill()):
        again = opened(image, worker)
        assert (again.get(b"k"), again.raft_log.applied_index(1), again.raft_log.last_index(1)) == (b"2", 2, 3)


def test_removed_group_stays_removed(opened: Open) -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = opened(disk, worker)
    engine.raft_log.append(1, 1, [1], [b"a"])
    engine.raft_log.apply(1, 1, [], [])
    fill(engine, worker, 2)
    engine.raft_log.forget(1)
    fill(engine, worker, 4)
    log = opened(disk.kill(), worker).raft_log
    assert (log.groups(), log.applied_index(1), log.last_index(1)) == ([], 0, 0)


def test_full_disk_rolls_back_all_raft_changes(opened: Open) -> None:
    disk = MemoryDisk()
    engine = opened(disk, HandWorker())
    log = engine.raft_log
    log.append(1, 1, [1, 1], [b"a", b"b"])
    log.save_hard_state(1, HardState(1, 1))
    engine.commit()
    disk.capacity_bytes = sum(len(file.data) for file in disk.files.values())
    log.append(1, 2, [2, 2], [b"B", b"C"])
    log.save_hard_state(1, HardState(2, 2))
    log.trim(1, 1, 1)
    log.apply(1, 3, [b"k"], [b"r"])
    log.append(2, 1, [1], [b"x"])
    with pytest.raises(ReadOnly):
        engine.commit()
    assert (log.entries(1, 1, 2), log.hard_state(1), log.applied_index(1)) == ([b"a", b"b"], HardState(1, 1), 0)
    assert (log.groups(), engine.get(b"k"), engine.applied_lsn) == ([1], None, 2)
    with pytest.raises(ReadOnly):
        log.append(1, 3, [1], [b"c"])


@pytest.mark.parametrize("seed", range(12))
def test_logs_match_a_model_under_random_operations(opened: Open, seed: int) -> None:
    rng = Random(seed)
    disk, worker = MemoryDisk(), HandWorker()
    engine = opened(disk, worker)
    models = {group: Model() for group in (1, 2, 3)}
    durable = {group: model.copy() for group, model in models.items()}
    for _ in range(250):
        group = rng.choice((1, 1, 1, 2, 2, 3))
        act(rng, engine, group, models[group])
        if rng.random() < 0.3:
            engine.apply([b"x%d" % rng.randrange(9)], [bytes(rng.choice((10, 900)))])
        if rng.random() < 0.4:
            engine.commit()
            durable = {number: model.copy() for number, model in models.items()}
        if rng.random() < 0.1:
            engine.flush_due()
            durable = {number: model.copy() for number, model in models.items()}
        if rng.random() < 0.1:
            worker.work()
            durable = (
                {number: model.copy() for number, model in models.items()}
                if not engine.stats()["queued_batches"]
                else durable
            )
        check(engine, models)
        if rng.random() < 0.03:
            worker = HandWorker()
            disk = rng.choice((disk.kill, lambda cut=disk: cut.crash(rng)))()
            engine = opened(disk, worker)
            models = {number: model.copy() for number, model in durable.items()}
            check(engine, models)


def test_group_with_a_missing_log_prefix_is_emptied_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = open_lsm(disk, SMALL, worker)
    with monkeypatch.context() as patched:
        patched.setattr(SegmentRaftLog, "carry_over_before", lambda self, base: False)
        engine.raft_log.append(2, 1, [1, 1], [b"a", b"b"])
        fill(engine, worker, 2)
        engine.raft_log.append(2, 3, [1], [b"c"])
        engine.commit()
    log = open_lsm(disk, SMALL, worker).raft_log
    assert (log.lost_votes, log.first_index(2), log.last_index(2)) == (True, 1, 0)


def test_group_created_before_the_first_segment_survives_its_removal() -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = open_lsm(disk, SMALL, worker)
    log = engine.raft_log
    log.append(7, 1, [1, 1], [b"a", b"b"])
    engine.flush()
    log.save_hard_state(7, HardState(1, 2))
    engine.commit()
    worker.drain()
    log = open_lsm(disk.kill(), SMALL, worker).raft_log
    assert (log.last_index(7), log.hard_state(7)) == (2, HardState(1, 2))


def test_trimmed_entries_stay_discarded_when_their_segments_are_deleted() -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = open_lsm(disk, SMALL, worker)
    engine.apply([b"k"], [b"v"])
    engine.commit()
    log = engine.raft_log
    log.append(7, 1, [1, 1, 1], [b"a", b"b", b"c"])
    engine.flush()
    log.append(7, 4, [1], [b"stale"])
    log.trim(7, 3, 6)
    engine.commit()
    worker.drain()
    log = open_lsm(disk.kill(), SMALL, worker).raft_log
    assert (log.last_index(7), log.term(7, 3)) == (3, 6)


@pytest.mark.parametrize("sync", ["interval", "none"])
@pytest.mark.parametrize("engine_name", ENGINES)
def test_acknowledged_vote_is_durable_under_any_durability_setting(engine_name: str, sync: SyncPolicy) -> None:
    options = replace(SMALL, sync=sync, interval_ms=10**9)

    def opened(disk: MemoryDisk) -> Engine:
        return open_lsm(disk, options, HandWorker()) if engine_name == "lsm" else open_engine(disk, options)

    disk = MemoryDisk()
    engine = opened(disk)
    lsn = engine.raft_log.save_hard_state(7, HardState(3, 2))
    assert engine.commit() >= lsn
    for image in disk.images():
        assert opened(image).raft_log.hard_state(7) == (3, 2)


@pytest.mark.parametrize("sync", ["interval", "none"])
def test_carried_over_raft_state_is_durable_before_the_old_segment_is_deleted(sync: SyncPolicy) -> None:
    options = replace(SMALL, sync=sync, interval_ms=10**9)
    disk, worker = MemoryDisk(), HandWorker()
    engine = open_lsm(disk, options, worker)
    engine.raft_log.append(7, 1, [1, 3], [b"a", b"b"])
    engine.flush()
    worker.drain()
    for image in disk.images():
        assert open_lsm(image, options, HandWorker()).raft_log.last_index(7) == 2


def test_raft_logs_larger_than_a_segment_cause_no_flush_loop() -> None:
    worker = HandWorker()
    engine = open_lsm(MemoryDisk(), SMALL, worker)
    for index in range(1, 101):
        engine.raft_log.append(7, index, [1], [bytes(1000)])
    engine.commit()
    for _ in range(50):
        engine.commit()
        engine.flush_due()
        engine.compact_due()
        worker.drain()
    assert engine.stats()["flushes"] == 1


def test_complete_entries_with_a_bad_checksum_are_not_a_torn_tail(opened: Open) -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = opened(disk, worker)
    engine.raft_log.append(7, 1, [1], [b"first"])
    engine.commit()
    name, before = segment_name(1), len(disk.files[segment_name(1)].data)
    engine.raft_log.append(7, 2, [1], [b"second"])
    engine.commit()
    assert not opened(disk.kill(), worker).raft_log.lost_votes
    end = len(disk.files[name].data)
    for offset in [*range(before + 4, before + 8), *range(before + RECORD_HEAD_BYTES, end)]:
        image = disk.kill()
        image.files[name].data[offset] ^= 1
        log = opened(image, worker).raft_log
        assert (log.last_index(7), log.lost_votes) == (1, True)
    for length in range(before, end):
        image = disk.kill()
        del image.files[name].data[length:]
        log = opened(image, worker).raft_log
        assert (log.last_index(7), log.lost_votes) == (1, False)


@pytest.mark.parametrize("left", [b"\xa5", b"\0"])
def test_wiped_sector_of_a_vote_is_reported_as_lost_votes(opened: Open, left: bytes) -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = opened(disk, worker)
    engine.raft_log.save_hard_state(7, HardState(5, 2))
    engine.apply([b"k"], [b"v"])
    engine.commit()
    data = disk.files[segment_name(1)].data
    data[HEADER_BYTES : HEADER_BYTES + RECORD_HEAD_BYTES] = left * RECORD_HEAD_BYTES
    log = opened(disk.kill(), worker).raft_log
    assert (log.hard_state(7), log.lost_votes) == (HardState(), True)


def test_value_that_looks_like_a_vote_is_not_parsed_as_one(opened: Open) -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = opened(disk, worker)
    head = encode_record_head(segment=1, offset=0, lsn=1, synced=0, kind=Kind.RAFT_STATE, payload=b"")
    engine.apply([b"k"], [head + bytes(50) + b"v"])
    engine.commit()
    disk.files[segment_name(1)].data[-1] ^= 1
    assert not opened(disk.kill(), worker).raft_log.lost_votes


def test_complete_data_records_with_a_bad_checksum_lose_no_votes(opened: Open) -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = opened(disk, worker)
    engine.raft_log.append(7, 1, [1], [b"first"])
    engine.commit()
    engine.apply([b"k"], [b"v"])
    engine.commit()
    disk.files[segment_name(1)].data[-1] ^= 1
    reopened = opened(disk.kill(), worker)
    assert (reopened.get(b"k"), reopened.raft_log.lost_votes) == (None, False)


@pytest.mark.parametrize("lost", range(3))
def test_vote_in_a_torn_write_was_never_granted(opened: Open, lost: int) -> None:
    disk, worker = MemoryDisk(), HandWorker()
    engine = opened(disk, worker)
    engine.raft_log.append(7, 1, [1], [b"e" * 1100])
    engine.raft_log.save_hard_state(7, HardState(5, 2))
    engine.commit()
    data = disk.files[segment_name(1)].data
    begin = max(HEADER_BYTES, 512 * lost)
    torn = data[begin : 512 * (lost + 1)]
    assert torn.strip(b"\0")
    data[begin : 512 * (lost + 1)] = bytes(len(torn))
    # The rest of the segment consists of the zeros that it was preallocated with.
    data += bytes(1000)
    log = opened(disk.kill(), worker).raft_log
    assert (log.hard_state(7), log.lost_votes) == (HardState(), False)
