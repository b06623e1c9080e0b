"""Rules of the commit log and its recovery that matter only if two rare events meet."""

from contextlib import nullcontext
from dataclasses import replace
from errno import EIO, ENOSPC
from functools import partial
from itertools import count
from random import Random

import pytest

from kvbus.errors import CorruptionError, ReadOnly
from kvbus.sim.disk import MemoryDisk, MemoryFile
from kvbus_storage import open_engine
from kvbus_storage.log.commit_log import CommitLog
from kvbus_storage.log.format import Kind
from kvbus_storage.log.recovery import recover_log
from kvbus_storage.lsm.manifest import read_manifest, write_manifest
from kvbus_storage.lsm.manifest_format import VersionEdit, marker_name
from tests.unit.storage.lsm_workload import TINY, opened, settle, state_of

OPTIONS = replace(TINY, segment_bytes=1 << 20)


def write(engine, **values):
    engine.apply([key.encode() for key in values], list(values.values()))
    engine.commit()


def states_after_a_power_failure(disk, options=OPTIONS):
    return [state_of(opened(disk.crash(Random(seed)), options)[0]) for seed in range(6)]


@pytest.mark.parametrize("is_frozen", [False, True], ids=["active memtable", "frozen memtable"])
def test_replay_applies_a_range_deletion_to_earlier_records_only(is_frozen):
    disk, options = MemoryDisk(), replace(OPTIONS, segment_bytes=4 << 20)
    engine, _ = opened(disk, options)
    write(engine, a=b"dropped", b=b"dropped", c=b"kept", large=bytes(options.memory_bytes if is_frozen else 1))
    # The restart begins a new segment, at which the next replay freezes a full memtable.
    engine, _ = opened(disk := disk.kill(), options)
    engine.drop_range(b"a", b"c")
    write(engine, b=b"new", large=b"small")
    assert state_of(opened(disk.kill(), options)[0]) == {b"b": b"new", b"c": b"kept", b"large": b"small"}


def test_recovered_write_of_a_killed_process_survives_a_later_power_failure():
    """A killed process may have fsynced neither its last write nor the name of its last segment."""
    for steps in count(1):
        disk = MemoryDisk()
        engine, _ = opened(disk, OPTIONS)
        if not disk.break_off(steps, partial(write, engine, key=b"value")):
            break
        engine, _ = opened(disk := disk.kill(), OPTIONS)
        recovered = state_of(engine)
        assert all(recovered.items() <= state.items() for state in states_after_a_power_failure(disk))
    assert steps > 2


@pytest.mark.parametrize("rewrites", [False, True])
def test_memory_engine_survives_a_kill_and_then_a_power_failure_during_its_next_start(rewrites):
    """A killed process may have left a segment or the base of a rewritten log whose name is not durable."""
    full = MemoryDisk()
    engine = open_engine(full, OPTIONS)
    for _ in range(5):
        write(engine, key=bytes(1000))

    def start(disk, options):
        write(open_engine(disk, options), key=bytes(1000))

    for first_steps in count(1):
        killed = full.kill()
        if not killed.break_off(first_steps, partial(start, killed, TINY if rewrites else OPTIONS)):
            break
        for steps in count(1):
            disk = killed.kill()
            if not disk.break_off(steps, partial(start, disk, OPTIONS)):
                break
            for seed in range(4):
                assert state_of(open_engine(disk.crash(Random(seed)), OPTIONS)) == {b"key": bytes(1000)}
    assert first_steps > 3


def test_flush_of_a_replayed_memtable_keeps_the_writes_that_followed_a_range_deletion():
    disk, options = MemoryDisk(), replace(OPTIONS, segment_bytes=4 << 20)
    engine, _ = opened(disk, options)
    engine.drop_range(b"a", b"c")
    write(engine, b=b"new", large=bytes(options.memory_bytes))
    engine, _ = opened(disk := disk.kill(), options)
    write(engine, c=b"begins a segment")
    engine, worker = opened(disk := disk.kill(), options)
    settle(engine, worker)
    assert engine.stats()["flushes"] == 1
    assert opened(disk.kill(), options)[0].get(b"b") == b"new"


@pytest.mark.parametrize("sync", ["interval", "none"])
def test_rollback_makes_the_earlier_writes_durable(sync):
    """The log counts them as synced afterwards, so no later fsync would cover them."""
    disk, options = MemoryDisk(), replace(OPTIONS, sync=sync)
    engine, _ = opened(disk, options)
    write(engine, key=b"value")
    disk.capacity_bytes = disk.used_bytes()
    with pytest.raises(ReadOnly):
        write(engine, refused=bytes(100_000))
    assert engine.synced_lsn == engine.applied_lsn
    assert states_after_a_power_failure(disk, options) == [{b"key": b"value"}] * 6


@pytest.mark.parametrize("sync", ["batch", "none"])
def test_raft_entries_survive_the_deletion_of_their_segment(sync):
    disk, options = MemoryDisk(), replace(OPTIONS, sync=sync)
    engine, worker = opened(disk, options)
    engine.raft_log.append(7, 1, [1], [b"entry"])
    write(engine, key=b"value")
    engine.flush()
    settle(engine, worker)
    for seed in range(6):
        assert opened(disk.crash(Random(seed)), options)[0].raft_log.entries(7, 1, 1) == [b"entry"]


def test_failure_to_seal_the_log_is_reported(monkeypatch):
    def fail(file, data):
        raise OSError(EIO, "Input/output error")

    engine, _ = opened(MemoryDisk(), OPTIONS)
    write(engine, key=b"value")
    monkeypatch.setattr(MemoryFile, "append", fail)
    with pytest.raises(OSError, match="Input/output"):
        engine.close()


def fail_for_lack_of_space(*arguments, **options):
    raise OSError(ENOSPC, "No space left on device")


def new_log():
    disk = MemoryDisk()
    return CommitLog(disk, OPTIONS, recover_log(disk, 1, print), clock=float, on_sync=None)


def test_background_commit_is_rolled_back_if_no_segment_can_be_created(monkeypatch):
    log, undone = new_log(), []
    log.add(Kind.RECORD, b"payload", lambda: undone.append(True))
    monkeypatch.setattr("kvbus_storage.log.commit_log.create_segment", fail_for_lack_of_space)
    log.begin_commit()
    assert (undone, log.applied_lsn, log.rollback is not None) == ([True], 0, True)
    with pytest.raises(ReadOnly):
        log.check_writable()


def test_no_record_is_appended_behind_the_remains_of_a_failed_append(monkeypatch):
    engine, _ = opened(MemoryDisk(), OPTIONS)
    write(engine, key=b"value")
    with monkeypatch.context() as full_disk:
        for method in ("append", "cut_back"):
            full_disk.setattr(MemoryFile, method, fail_for_lack_of_space)
        with pytest.raises(ReadOnly):
            write(engine, refused=b"value")
    with pytest.raises(ReadOnly):
        engine.force_drop_range(b"a", b"z")
    assert state_of(engine) == {b"key": b"value"}


@pytest.mark.parametrize("requires_seal", [False, True])
def test_full_disk_omits_the_seal_only_if_it_is_not_required(requires_seal, monkeypatch):
    """A rewritten log needs its seal, because a corrupt last record would otherwise be taken for a torn write."""
    log = new_log()
    log.append([(Kind.RECORD, b"payload", None)])
    monkeypatch.setattr(MemoryFile, "append", fail_for_lack_of_space)
    with pytest.raises(OSError, match="No space") if requires_seal else nullcontext():
        log.seal(requires_seal=requires_seal)
    assert log.has_records is requires_seal


@pytest.mark.parametrize("has_marker", [False, True])
def test_lost_edit_is_taken_for_a_torn_write_only_if_it_was_never_marked_as_durable(has_marker):
    disk = MemoryDisk()
    manifest = write_manifest(disk, 2, VersionEdit(base=1, flushed_lsn=0))
    first_edit_ends_at = manifest.size_bytes
    manifest.append(VersionEdit(base=2, flushed_lsn=1))
    if has_marker:
        disk.create(marker_name(2, manifest.size_bytes)).close()
    manifest.truncate(first_edit_ends_at)
    with pytest.raises(CorruptionError, match="was durable") if has_marker else nullcontext():
        assert read_manifest(disk) == (2, [VersionEdit(base=1, flushed_lsn=0)])
