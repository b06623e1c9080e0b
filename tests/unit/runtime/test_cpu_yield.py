"""The worker yields the CPU between small units of work, but never so much that it starves."""

from collections.abc import Callable
from copy import copy

import pytest

from kvbus.runtime import cpu_yield
from kvbus.runtime.cpu_yield import CpuYield
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, open_lsm
from tests.unit.storage.lsm_workload import LateWorker, settle

_PARTS = 1000


class FakeCpu:
    """A fake clock and CPU. Other processes use the CPU for ``taken_s`` on each yield."""

    def __init__(self, taken_s: float) -> None:
        self.now_s = 50.0
        self.yields = 0
        self._taken_s = taken_s

    def clock(self) -> float:
        return self.now_s

    def give(self) -> None:
        self.yields += 1
        self.now_s += self._taken_s


@pytest.fixture
def cpu(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], FakeCpu]:
    def make(taken_s: float) -> FakeCpu:
        found = FakeCpu(taken_s)
        monkeypatch.setattr(cpu_yield, "perf_counter", found.clock)
        monkeypatch.setattr(cpu_yield, "_yield", found.give)
        return found

    return make


def work(cpu: FakeCpu) -> float:
    """Run a job of many 1 ms parts and return its duration in seconds."""
    give_way = CpuYield()
    begun = cpu.now_s
    for _ in range(_PARTS):
        cpu.now_s += 0.001
        give_way()
    return cpu.now_s - begun


def test_job_always_yields_on_an_idle_cpu(cpu: Callable[[float], FakeCpu]) -> None:
    idle = cpu(0.0001)
    work(idle)
    assert idle.yields == _PARTS


def test_job_does_not_starve_on_a_busy_cpu(cpu: Callable[[float], FakeCpu]) -> None:
    """The job yields a quarter of its time and works for the rest."""
    crowded = cpu(0.01)
    taken_s = work(crowded)
    assert crowded.yields > 10
    assert taken_s == pytest.approx(_PARTS * 0.001 / 0.75, rel=0.02)


def test_copied_cpu_yield_still_yields(cpu: Callable[[float], FakeCpu]) -> None:
    idle = cpu(0.0)
    sent = copy(CpuYield())
    sent()
    assert idle.yields == 1


def test_flush_and_compaction_yield_at_every_block() -> None:
    class Counting(LateWorker):
        given = 0

        @property
        def give_way(self) -> Callable[[], object]:
            return self.count

        def count(self) -> None:
            self.given += 1

    options = EngineOptions(memory_bytes=1 << 20, block_bytes=256, compression="none", level0_runs=2)
    worker = Counting()
    engine = open_lsm(MemoryDisk(), options, worker)
    for number in range(2):
        for key in range(100):
            engine.apply([b"%d-%d" % (key, number)], [bytes(250)])
            engine.commit()
        engine.flush()
        worker.drain()
    settle(engine, worker)
    assert engine.stats()["compactions"] == 1
    # Each of the two flushes has 100 log records and 100 blocks, and the compaction has 200 blocks.
    assert worker.given >= 600
