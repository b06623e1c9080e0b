"""The jobs that the engine of a ``LocalStore`` finishes before it closes."""

from random import Random

import pytest

from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions
from tests.unit.storage.lsm_workload import opened, state_of, used_bytes

OPTIONS = EngineOptions(memory_bytes=64 << 20)
VALUES = {b"%d" % number: Random(number).randbytes(10_000) for number in range(600)}


def run(disk, change):
    """Open the engine, change it and close it. Return its data, and whether it has run a job."""
    engine, worker = opened(disk, OPTIONS)
    change(engine)
    engine.commit()
    jobs = [worker.work() for _ in engine.reclaim_space()]
    state = state_of(engine)
    engine.close()
    return state, any(jobs)


@pytest.mark.parametrize(("deleted", "has_jobs"), [(0, False), (200, False), (400, True), (600, True)])
def test_space_is_returned_only_if_the_garbage_exceeds_the_data(deleted, has_jobs):
    disk, keys = MemoryDisk(), list(VALUES)
    assert run(disk, lambda engine: engine.apply(keys, list(VALUES.values()))) == (VALUES, False)
    kept = {key: VALUES[key] for key in keys[deleted:]}
    assert run(disk, lambda engine: engine.purge([b"absent", *keys[:deleted]])) == (kept, has_jobs)
    assert (used_bytes(disk) < 3_000_000) == has_jobs
    assert run(disk, lambda engine: None) == (kept, False)


def test_files_do_not_pile_up_over_many_runs():
    disk = MemoryDisk()
    with_jobs = sum(run(disk, lambda engine: engine.apply([b"counter"], [b"1"]))[1] for _ in range(200))
    assert with_jobs <= 200 // 30
    assert len(disk.list()) < 45
