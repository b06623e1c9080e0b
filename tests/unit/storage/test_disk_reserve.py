"""An engine whose own data has filled its disk frees the space of deleted records without running out of space."""

import gc
from errno import EDQUOT, ENOSPC
from random import Random

import pytest

from kvbus.errors import ReadOnly
from kvbus.ports.raft_log import HardState
from kvbus.sim.disk import MemoryDisk, MemoryFile
from kvbus.store.disk_reserve import DiskReserve, WriteKind
from kvbus_storage import EngineOptions, open_engine
from kvbus_storage.lsm.catalog import Catalog
from kvbus_storage.lsm.manifest import Manifest, write_manifest
from kvbus_storage.lsm.manifest_format import VersionEdit
from tests.unit.storage.lsm_workload import Clock, opened, settle, state_of

pytestmark = pytest.mark.tier("nightly")


MIB = 1 << 20
OPTIONS = EngineOptions()


def small_disk(size_bytes=3 * MIB // 2):
    disk = MemoryDisk()
    disk.size_bytes = size_bytes
    return disk


def write(engine, state, batch):
    engine.apply(list(batch), list(batch.values()))
    engine.commit()
    state |= batch


def maintain(engine, worker, clock, seconds=1):
    for _ in range(seconds):
        clock.now_s += 1
        settle(engine, worker)


def test_reserve_is_a_fifth_of_the_usable_space_up_to_a_gibibyte():
    reserve = DiskReserve()
    assert reserve.room_bytes is None
    for free_mib, stored_mib, reserve_mib, is_reached in (
        (50, 0, 10, False),
        (9, 41, 10, True),
        (2000, 10**6, 1024, False),
    ):
        reserve.update(free_mib * MIB, stored_mib * MIB)
        assert (reserve.size_bytes // MIB, reserve.is_reached) == (reserve_mib, is_reached)


def test_burst_between_two_measurements_cannot_use_up_the_reserve():
    reserve = DiskReserve()
    reserve.update(12 * MIB, 38 * MIB)
    assert [reserve.admit(MIB, WriteKind.NEW_DATA) for _ in range(3)] == [True, True, False]


def test_entries_that_wait_to_be_applied_leave_room_for_their_records():
    disk, clock, rng, entries = small_disk(), Clock(), Random(1), []
    engine, worker = opened(disk, OPTIONS, clock)
    while not engine.reserve.is_low:
        write(engine, {}, {rng.randbytes(8): rng.randbytes(2000) for _ in range(8)})
        maintain(engine, worker, clock)
    while engine.reserve.admit(10_000, WriteKind.REPLICATED_DATA):
        entries.append(rng.randbytes(10_000))
        engine.raft_log.append(0, len(entries), [1], entries[-1:])
        engine.commit()
    engine.raft_log.apply(0, len(entries), [entry[:8] for entry in entries], entries)
    engine.flush()
    maintain(engine, worker, clock)
    assert entries
    assert engine.stats()["frozen_memtables"] == 0


@pytest.mark.parametrize("remedy", ["purge", "overwrite", "drop"])
def test_lsm_engine_frees_space_by_itself(remedy):
    disk, clock, rng, state = small_disk(), Clock(), Random(1), {}
    engine, worker = opened(disk, OPTIONS, clock)
    while not engine.reserve.is_reached:
        write(engine, state, {rng.randbytes(8): rng.randbytes(2000) for _ in range(8)})
        maintain(engine, worker, clock)
    assert len(state) * 2000 > 0.7 * disk.size_bytes
    disk = disk.crash(rng)
    engine, worker = opened(disk, OPTIONS, clock)

    keys = [key for key in state if key < b"\x40"] if remedy == "drop" else list(state)[::4]
    state = {key: record for key, record in state.items() if key not in keys}
    if remedy == "overwrite":
        write(engine, state, dict.fromkeys(keys, b"an AP tombstone"))
    elif remedy == "purge":
        engine.purge(keys)
    else:
        engine.drop_range(b"", b"\x40")
    disk.size_bytes -= 50_000
    maintain(engine, worker, clock, 5)

    assert not engine.reserve.is_reached
    assert engine.stats()["maintenance_failures"] == engine.stats()["failed_batches"] == 0
    engine.check_invariants()
    assert state_of(engine) == state_of(opened(disk.crash(rng), OPTIONS)[0]) == state


@pytest.mark.parametrize("remedy", ["purge", "overwrite", "drop"])
def test_memtable_that_is_too_large_to_flush_frees_its_log_after_deletes(remedy):
    disk, clock, rng, state = small_disk(100 * MIB), Clock(), Random(1), {}
    engine, worker = opened(disk, OPTIONS, clock)
    doomed = {b"k%02d" % number: rng.randbytes(10_000) for number in range(60)}
    write(engine, state, {b"a": b"kept", b"l": b"kept"})
    write(engine, {}, doomed)
    engine.flush()
    disk.size_bytes = disk.used_bytes() + 100_000
    maintain(engine, worker, clock, 3)
    assert engine.reserve.is_reached

    if remedy == "overwrite":
        write(engine, state, dict.fromkeys(doomed, b"an AP tombstone"))
    elif remedy == "purge":
        engine.purge(list(doomed))
    else:
        engine.drop_range(b"k", b"l")
    write(engine, state, {b"k00": b"newer"})
    if remedy != "drop":
        clock.now_s += OPTIONS.segment_age_s
    maintain(engine, worker, clock, 5)

    assert not engine.reserve.is_reached
    engine.check_invariants()
    assert state_of(engine) == state_of(opened(disk.crash(rng), OPTIONS)[0]) == state


def overlapping_runs(batches):
    """Return an engine with one table for each batch, on a disk that has no space for a compaction."""
    disk, clock, state = MemoryDisk(), Clock(), {}
    engine, worker = opened(disk, EngineOptions(level0_runs=100), clock)
    for batch in batches:
        write(engine, state, batch)
        engine.flush()
        worker.drain()
    engine.close()
    disk.size_bytes = disk.used_bytes() + 80_000
    return disk, clock, *opened(disk, OPTIONS, clock), state


def test_overwritten_tables_are_removed_when_no_compaction_fits():
    rng = Random(1)
    disk, clock, engine, worker, state = overlapping_runs(
        {b"%d" % key: rng.randbytes(1000) for key in (*range(100), 100 + run)} for run in range(12)
    )
    maintain(engine, worker, clock, 5)
    assert disk.used_bytes() < 400_000
    assert engine.stats()["maintenance_failures"] == 0
    assert state_of(engine) == state


def test_manual_compaction_that_cannot_fit_ends_with_a_failure():
    rng = Random(1)
    _, clock, engine, worker, state = overlapping_runs(
        {rng.randbytes(8): rng.randbytes(1000) for _ in range(100)} for _ in range(3)
    )
    engine.compact()
    maintain(engine, worker, clock, 5)
    assert (engine.stats()["compacting_all"], engine.stats()["maintenance_failures"]) == (0, 1)
    assert state_of(engine) == state


def test_reclamation_neither_loses_nor_resurrects_records():
    disk, clock, rng, state = small_disk(MIB // 2), Clock(), Random(1), {}
    engine, worker = opened(disk, OPTIONS, clock)
    for _ in range(150):
        keys = [b"%03d" % rng.randrange(500) for _ in range(8)]
        if rng.random() < 0.02:
            disk = disk.crash(rng)
            engine, worker = opened(disk, OPTIONS, clock)
            assert state_of(engine) == state
        elif not engine.reserve.is_reached:
            write(engine, state, {key: rng.randbytes(1500) for key in keys})
        elif rng.random() < 0.1:
            engine.drop_range(keys[0][:2], keys[0])
            state = {key: record for key, record in state.items() if not keys[0][:2] <= key < keys[0]}
        else:
            engine.purge(keys)
            state = {key: record for key, record in state.items() if key not in keys}
        clock.now_s += 1
        engine.flush_due()
        engine.compact_due()
        for _ in range(rng.randrange(8)):
            worker.work()
    assert state_of(engine) == state


def test_memory_engine_rewrites_its_log_before_the_disk_is_full():
    disk, rng, state = small_disk(MIB), Random(1), {}
    engine = open_engine(disk, OPTIONS)
    engine.raft_log.save_hard_state(7, HardState(3, 1))
    for number in range(400):
        write(engine, state, {b"%d" % (number % 30): rng.randbytes(10_000)})
        engine.compact_due()
        assert not engine.reserve.is_reached
    recovered = open_engine(disk.crash(rng), OPTIONS)
    assert state_of(recovered) == state
    assert recovered.raft_log.hard_state(7) == HardState(3, 1)


def test_full_memory_engine_frees_the_space_of_deleted_keys():
    disk, state = small_disk(MIB), {}
    engine = open_engine(disk, OPTIONS)
    while not engine.reserve.is_reached:
        write(engine, state, {b"%d" % len(state): bytes(10_000)})
    engine.purge(list(state))
    engine.commit()
    assert engine.compact_due()
    assert not engine.reserve.is_reached
    assert state_of(open_engine(disk.crash(Random(1)), OPTIONS)) == {}


def test_drop_is_accepted_within_the_reserve_after_a_write_found_no_space():
    disk, clock, rng = small_disk(MIB // 2), Clock(), Random(1)
    engine, worker = opened(disk, OPTIONS, clock)
    write(engine, {}, {b"k": rng.randbytes(200_000)})
    engine.flush()
    maintain(engine, worker, clock, 2)
    disk.size_bytes = disk.used_bytes() + 30_000
    with pytest.raises(ReadOnly):
        write(engine, {}, {b"large": bytes(MIB)})
    maintain(engine, worker, clock, 3)
    assert engine.reserve.is_reached

    engine.drop_range(b"k", b"l")
    maintain(engine, worker, clock, 3)
    assert not engine.reserve.is_reached


def test_flush_that_cannot_be_installed_pins_no_table_until_a_garbage_collection(monkeypatch):
    def fail(*_, **options):
        raise OSError(ENOSPC, "No space left on device")

    disk, clock = MemoryDisk(), Clock()
    engine, worker = opened(disk, OPTIONS, clock)
    write(engine, {}, {b"key": b"old"})
    engine.flush()
    worker.drain()
    write(engine, {}, {b"key": b"new"})
    gc.disable()
    try:
        with monkeypatch.context() as patch:
            patch.setattr(Catalog, "_write", fail)
            engine.flush()
            worker.drain()
        engine.drop_range(b"a", b"z")
        maintain(engine, worker, clock, seconds=3)
        assert engine.stats()["maintenance_failures"] == 1
        assert [name for name in disk.files if name.startswith("table")] == []
    finally:
        gc.enable()


@pytest.mark.parametrize("then", ["raised", "rotated", "killed"])
def test_engine_survives_a_quota_at_which_even_a_truncation_fails(then, monkeypatch):
    disk, clock, state = small_disk(100 * MIB), Clock(), {}
    engine, worker = opened(disk, OPTIONS, clock)
    write(engine, state, {b"before": b"1"})

    def cut_back(file, offset):
        raise OSError(EDQUOT, "Disk quota exceeded")

    disk.capacity_bytes = disk.used_bytes() + 500
    with monkeypatch.context() as patch:
        patch.setattr(MemoryFile, "cut_back", cut_back)
        with pytest.raises(ReadOnly, match="a quota is the likely cause"):
            write(engine, {}, {b"refused": bytes(1000)})
        # A write must not follow the remains of the failed one, even if it would fit.
        disk.capacity_bytes = None
        maintain(engine, worker, clock, 2)
        assert engine.read_only
        if then == "rotated":
            engine.flush()
    if then == "killed":
        engine, worker = opened(disk := disk.kill(), OPTIONS, clock)
    maintain(engine, worker, clock, 2)
    write(engine, state, {b"after": b"2"})
    assert state_of(engine) == state_of(opened(disk.kill(), OPTIONS)[0]) == state


def test_torn_manifest_edit_that_cannot_be_truncated_starts_a_new_manifest(monkeypatch):
    disk, clock, state = small_disk(), Clock(), {}
    engine, worker = opened(disk, OPTIONS, clock)
    write(engine, state, {b"key": b"1"})
    engine.flush()

    def torn(manifest, edit):
        manifest._file.append(b"torn")
        raise OSError(EDQUOT, "Disk quota exceeded")

    def truncate(manifest, size_bytes):
        raise OSError(EDQUOT, "Disk quota exceeded")

    with monkeypatch.context() as patch:
        patch.setattr(Manifest, "write", torn)
        patch.setattr(Manifest, "truncate", truncate)
        worker.drain()
    assert state_of(opened(disk.kill(), OPTIONS)[0]) == state
    maintain(engine, worker, clock, 3)
    assert (engine.stats()["flushes"], engine.stats()["maintenance_failures"]) == (1, 1)
    assert state_of(opened(disk.kill(), OPTIONS)[0]) == state


def test_large_records_do_not_make_a_table_too_large_to_rewrite():
    disk, clock, rng = small_disk(8 * MIB), Clock(), Random(1)
    engine, worker = opened(disk, OPTIONS, clock)
    write(engine, {}, {rng.randbytes(8): rng.randbytes(10_000) for _ in range(150)})
    engine.flush()
    maintain(engine, worker, clock)
    sizes = [len(file.data) for name, file in disk.files.items() if name.startswith("table-")]
    assert sum(sizes) > 1_500_000
    assert max(sizes) < engine.reserve.size_bytes / 8


def test_estimate_of_live_bytes_leaves_out_garbage_and_other_ranges():
    disk, clock, rng, state = MemoryDisk(), Clock(), Random(1), {}
    engine, worker = opened(disk, OPTIONS, clock)
    for _ in range(2):
        write(engine, state, {b"%04d" % number: rng.randbytes(500) for number in range(2000)})
        engine.flush()
        worker.drain()
    engine.purge(list(state)[:500])
    write(engine, state, {b"0500+": rng.randbytes(50_000)})
    assert engine.live_bytes([(b"", b"1000")]) == pytest.approx(500 * 504 + 50_000, rel=0.1)


@pytest.mark.parametrize("overwrites", [False, True])
def test_writers_pause_near_the_reserve_only_while_space_is_being_freed(overwrites):
    disk, clock, rng, pauses = small_disk(6 * MIB), Clock(), Random(1), []
    engine, worker = opened(disk, OPTIONS, clock)
    keys = [rng.randbytes(8) for _ in range(700)]
    for _ in range(70 if overwrites else 24):
        chosen = rng.sample(keys, 30) if overwrites else [rng.randbytes(8) for _ in range(30)]
        write(engine, {}, {key: rng.randbytes(5500) for key in chosen})
        engine.flush()
        while worker.jobs:
            worker.work()
            pauses.append(engine.rest_seconds)
        clock.now_s += 1
        engine.compact_due()
        assert not engine.reserve.is_reached
    assert any(pauses) == overwrites
    if not overwrites:
        # This depth makes compactions urgent, but would not pause the writers on a disk with room.
        engine._maintenance.throttle.update(frozen=0, depth=3 * OPTIONS.level0_runs)
        assert engine.rest_seconds > 0 == engine._maintenance.throttle.backlog_limit.rest_seconds
        assert [name for name, value in engine.stats().items() if value and "throttled" in name] == [
            "throttled_by_disk_space"
        ]


def test_failed_writes_of_whole_files_leave_no_partial_file():
    disk = small_disk(10)
    for write_file in (lambda: disk.replace("file", bytes(20)), lambda: write_manifest(disk, 1, VersionEdit())):
        with pytest.raises(OSError, match="No space"):
            write_file()
        assert disk.list() == []


def test_run_of_touches_leaves_room_to_apply_and_flush_the_other_entries():
    reserve, record_bytes, put_bytes = DiskReserve(), 7000, 38_000
    reserve.update(244_000, 1_680_000)
    reserve.flush_bytes, reserve.unapplied_bytes = 14_000, 3 * put_bytes
    touches = sum(reserve.admit(record_bytes // 2, WriteKind.APPLY) for _ in range(20))
    assert touches
    # Each record is written to the log and then to a table.
    assert reserve.flush_bytes + 2 * (touches * record_bytes + put_bytes) < reserve.free_bytes
