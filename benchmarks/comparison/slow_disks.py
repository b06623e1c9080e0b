"""The slow-disk benchmark: the latency of gets and puts at a fixed request rate while fsyncs are delayed."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Protocol

from benchmarks.comparison.closed_loop import Log, Run
from benchmarks.comparison.fsync_delay import FsyncDelay, unsupported
from benchmarks.harness.measurement import DiskResult, Sample, SystemName
from benchmarks.harness.processes import Children
from benchmarks.systems.etcd import Etcd
from benchmarks.systems.kvbus_cluster import Kvbus, KvbusCp

SECONDS = 7.0
# The load generator must be running when the stall begins.
_STALL_AFTER_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class DiskCase:
    """A delay that is added to every fsync of every node, or a single stall of one node's disk."""

    name: str
    delay_seconds: float = 0.0
    stall_seconds: float = 0.0


CASES = (
    DiskCase("slow disks: every fsync takes 5 ms longer", delay_seconds=0.005),
    DiskCase("slow disks: every fsync takes 20 ms longer", delay_seconds=0.02),
    DiskCase("slow disks: one disk stalls for 3 s", stall_seconds=3.0),
)


class DiskSystem(Protocol):
    """A system that the slow-disk benchmark can measure."""

    name: SystemName

    def missing(self) -> str | None:
        """Return a message that names the missing software, or None if nothing is missing."""
        ...

    def start_for_open_loop(self) -> None:
        """Start the servers, and write every key that :meth:`measure_open_loop` uses."""
        ...

    def measure_open_loop(self, seconds: float) -> tuple[Sample, Sample]:
        """Send requests at a fixed average rate, and return the samples of the gets and of the puts."""
        ...

    def folder_to_stall(self) -> Path:
        """Return the data directory of one node."""
        ...


def measure(cases: Sequence[DiskCase], folder: Path, *, log: Log, run: Run) -> None:
    """Measure each case once for each system, and add the results to ``run``. Only one system runs at a time.

    Raises:
        BenchmarkError: A system does not start, or a load generator does not respond.
    """
    if (reason := unsupported()) is not None:
        run.skipped["slow disks"] = reason
        return
    for make in (Kvbus, KvbusCp, Etcd):
        with TemporaryDirectory(dir=folder) as run_folder, Children(Path(run_folder)) as children:
            system: DiskSystem = make(children)
            if (reason := system.missing()) is not None:
                run.skipped[system.name] = reason
                continue
            log(f"starting {system.name} with slow disks")
            delay = FsyncDelay()
            children.cleanup.callback(delay.close)
            delay.start(system.start_for_open_loop)
            for case in cases:
                delay.seconds = case.delay_seconds
                delay.stall(system.folder_to_stall(), after=_STALL_AFTER_SECONDS, seconds=case.stall_seconds)
                gets, puts = system.measure_open_loop(SECONDS)
                run.disk_results.append(DiskResult(case.name, system.name, gets, puts))
                log(f"{system.name}, {case.name}: p99 of gets {gets.p99_us / 1000:.1f} ms")
