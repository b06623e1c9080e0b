"""Rules of the commit log and its recovery that matter only if two rare events meet."""

from dataclasses import replace
from errno import EIO
from functools import partial
from itertools import count
from random import Random

import pytest

from kvbus.errors import ReadOnly
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.disk_file import MemoryFile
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
