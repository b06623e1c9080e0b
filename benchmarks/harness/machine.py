"""Machine properties that are needed to interpret the results, and detection of CPU steal."""

import os
import platform
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from time import perf_counter

from benchmarks.harness.event_loop import uvloop_version

_SYNCS = 50
_RECORD_BYTES = 200
_MAX_ATTEMPTS = 3
STOLEN_PERCENT = 5.0
"""The CPU steal, in percent, above which a measurement on a virtual machine is repeated."""


def describe_machine(folder: Path) -> dict[str, object]:
    """Return the core count, software versions, load average and the fsync latency in ``folder``."""
    return {
        "cores": os.cpu_count(),
        "python": platform.python_version(),
        "uvloop": uvloop_version(),
        "kernel": f"{platform.system()} {platform.release()}",
        "load_average": round(os.getloadavg()[0], 2),
        "sync_us": round(sync_us(folder)),
    }


def sync_us(folder: Path) -> float:
    """Return the median time in µs to append and sync a small record. A few µs indicate that there is no real disk."""
    sync = getattr(os, "fdatasync", os.fsync)
    times_us: list[float] = []
    with tempfile.TemporaryFile(dir=folder) as file:
        for _ in range(_SYNCS):
            started_at = perf_counter()
            os.write(file.fileno(), bytes(_RECORD_BYTES))
            sync(file.fileno())
            times_us.append((perf_counter() - started_at) * 1e6)
    return median(times_us)


def exact_cpu_seconds(process_ids: Sequence[int]) -> float | None:
    """Return the CPU time of all threads and children of the processes, or None if the system does not report it.

    The CPU time is exact, whereas :func:`tests.live.processes.cpu_seconds` counts clock ticks.
    """
    if not Path("/proc/self/schedstat").exists():
        return None
    nanoseconds = 0
    remaining = list(map(str, process_ids))
    while remaining:
        for task in Path("/proc", remaining.pop(), "task").glob("*"):
            # A thread may exit while it is being read.
            with suppress(OSError):
                nanoseconds += int((task / "schedstat").read_bytes().split()[0])
                remaining += (task / "children").read_text(encoding="ascii").split()
    return nanoseconds / 1e9


@dataclass(frozen=True, slots=True)
class CpuTime:
    """The machine's total, stolen and idle CPU time since boot, in clock ticks. Waiting for I/O counts as idle."""

    all: int
    stolen: int
    idle: int = 0

    @classmethod
    def read(cls) -> CpuTime:
        """Read the kernel's counters. A system without them appears to have no CPU steal."""
        try:
            fields = Path("/proc/stat").read_text(encoding="ascii").split("\n", 1)[0].split()[1:9]
        except OSError:
            return cls(0, 0)
        ticks = [int(field) for field in fields]
        return cls(sum(ticks), ticks[7], ticks[3] + ticks[4])

    def busy_percent_since(self, before: CpuTime) -> float:
        """Return the CPU usage between two readings, as a percentage of all cores."""
        elapsed = self.all - before.all
        return 100 - 100 * (self.idle - before.idle) / elapsed if elapsed > 0 else 0.0

    def stolen_percent_since(self, before: CpuTime) -> float:
        """Return the CPU steal between two readings, as a percentage of all cores."""
        elapsed = self.all - before.all
        return 100 * (self.stolen - before.stolen) / elapsed if elapsed > 0 else 0.0


def least_disturbed[Result](
    measure: Callable[[], Result],
    *,
    cpu_time: Callable[[], CpuTime] = CpuTime.read,
    max_attempts: int = _MAX_ATTEMPTS,
) -> tuple[Result, int]:
    """Repeat a measurement while CPU steal is high, and return the result and the number of discarded attempts.

    The choice depends only on CPU steal, never on the result. If all attempts exceed the limit, the one with the least
    steal is returned.
    """
    attempts: list[tuple[float, Result]] = []
    while len(attempts) < max_attempts:
        before = cpu_time()
        result = measure()
        stolen_percent = cpu_time().stolen_percent_since(before)
        attempts.append((stolen_percent, result))
        if stolen_percent <= STOLEN_PERCENT:
            break
    return min(attempts, key=lambda attempt: attempt[0])[1], len(attempts) - 1
