"""The write stall trial, which measures how much flushes and compactions in the worker increase put latency.

The load is an open loop: 16 puts of 100 B arrive every millisecond, regardless of the engine's progress. Like a node,
each iteration writes all pending puts as one synced batch. A put's latency runs from its arrival until its batch is
durable, and includes any time spent waiting for a CPU. The rate is low enough for the worker to keep up. Two engines
start with the same keys in their tables, and the puts overwrite those keys repeatedly.

- *busy* has a memory budget of 64 MiB. Unmeasured batches are written back to back until one of them starts a worker
  job. The trial measures that batch, all arrivals until the worker is idle, and one more. If the machine is so busy
  that the worker never becomes idle, the trial stops at ten times the planned number of arrivals.
- *idle* has such a large budget that it never flushes. After each period of the busy engine, it receives the same
  number of puts.
"""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from time import perf_counter, sleep

from pydantic import TypeAdapter

from benchmarks.storage.engine import EngineStore
from benchmarks.storage.figures import RESULT, Figures, TrialResult
from benchmarks.storage.trial import batches, tune_gc
from benchmarks.storage.workload import Values, Workload, stored_keys

VALUE_BYTES = 100
ARRIVING_KEYS = 16
PERIOD_SECONDS = 0.001
_REST_SECONDS = 0.05
_BUSY_MEMORY_BYTES = 64 << 20
_IDLE_MEMORY_BYTES = 2 << 30
_MAX_ARRIVALS_FACTOR = 10


@dataclass(frozen=True, kw_only=True, slots=True)
class StallPlan:
    """Each engine holds ``keys`` keys, which exceed one memtable. At least ``arrivals`` arrivals are measured."""

    keys: int
    arrivals: int
    quiet_seconds: float


FULL_STALL = StallPlan(keys=600_000, arrivals=20_000, quiet_seconds=1.5)
QUICK_STALL = StallPlan(keys=50_000, arrivals=50, quiet_seconds=0.1)
PLAN = TypeAdapter(StallPlan)

_Arrival = tuple[Sequence[bytes], list[bytes]]


class Load:
    """The put load on one engine, and the measured latencies in µs."""

    def __init__(self, store: EngineStore, arrivals: Iterator[_Arrival]) -> None:
        self.store = store
        self._arrivals = arrivals
        self.taken_us: list[float] = []
        self.seconds = 0.0

    def run_while_worker_busy(self, max_count: int) -> int:
        """Write until the worker has a job, and then at the fixed rate until it is idle.

        Returns the number of measured arrivals. The method stops early when ``max_count`` arrivals have been measured
        in total.
        """
        counted = len(self.taken_us)
        self.taken_us.append(self._put_until_job())
        started_at = due = perf_counter()
        is_busy = True
        while is_busy and len(self.taken_us) < max_count:
            is_busy = self.store.worker.is_busy
            due = self._write_arrivals(due + PERIOD_SECONDS)
        self.seconds += perf_counter() - started_at
        return len(self.taken_us) - counted

    def run(self, count: int) -> None:
        """Process at least ``count`` arrivals at the fixed rate."""
        wanted = len(self.taken_us) + count
        started_at = due = perf_counter()
        while len(self.taken_us) < wanted:
            due = self._write_arrivals(due + PERIOD_SECONDS)
        self.seconds += perf_counter() - started_at

    def _put_until_job(self) -> float:
        """Write at full speed until the worker has a job, and return the latency of the last put in µs."""
        taken_us = 0.0
        while not self.store.worker.is_busy:
            started_at = perf_counter()
            self.store.write(*next(self._arrivals))
            taken_us = (perf_counter() - started_at) * 1e6
            self.store.run_maintenance()
        return taken_us

    def _write_arrivals(self, due: float) -> float:
        """Wait until ``due``, write all arrivals up to that point, and return the time of the last arrival."""
        now = perf_counter()
        if now < due:
            sleep(due - now)
            now = perf_counter()
        count = 1 + int((now - due) / PERIOD_SECONDS)
        keys: list[bytes] = []
        values: list[bytes] = []
        for _ in range(count):
            more_keys, more_values = next(self._arrivals)
            keys += more_keys
            values += more_values
        self.store.write(keys, values)
        ended = perf_counter()
        # This batch is already durable, so maintenance delays only the puts that arrive in the meantime.
        self.store.run_maintenance()
        self.taken_us += [(ended - due - number * PERIOD_SECONDS) * 1e6 for number in range(count)]
        return due + (count - 1) * PERIOD_SECONDS

    def figures(self) -> Figures:
        """Summarize the measured arrivals."""
        return Figures.of(self.taken_us, len(self.taken_us) * ARRIVING_KEYS, self.seconds)


def run(plan: StallPlan, folder: Path) -> TrialResult:
    """Measure the busy and the idle engine alternately, with their data in ``folder``."""
    idle = _load(plan, folder / "idle", _IDLE_MEMORY_BYTES)
    try:
        busy = _load(plan, folder / "busy", _BUSY_MEMORY_BYTES)
        try:
            tune_gc()
            while len(busy.taken_us) < plan.arrivals:
                count = busy.run_while_worker_busy(_MAX_ARRIVALS_FACTOR * plan.arrivals)
                # Let the disk finish deleting files, so that this work does not affect the idle engine.
                sleep(_REST_SECONDS)
                idle.run(count)
        finally:
            busy.store.close()
    finally:
        idle.store.close()
    return TrialResult({"put, worker idle": idle.figures(), "put, worker busy": busy.figures()})


def _load(plan: StallPlan, folder: Path, memory_bytes: int) -> Load:
    """Open an engine that holds the plan's keys in tables, and return its put load."""
    workload = Workload(value_bytes=VALUE_BYTES, keys=plan.keys, gets=0, synced=True, quiet_seconds=plan.quiet_seconds)
    keys, values = stored_keys(plan.keys), Values(VALUE_BYTES)
    store = EngineStore(folder, workload, memory_bytes=_BUSY_MEMORY_BYTES)
    try:
        for batch, records in batches(keys, values):
            store.put(batch, records)
        store.settle()
    finally:
        store.close()
    store = EngineStore(folder, workload, memory_bytes=memory_bytes)
    return Load(store, _endless_batches(keys, values))


def _endless_batches(keys: Sequence[bytes], values: Values) -> Iterator[_Arrival]:
    while True:
        yield from batches(keys, values, ARRIVING_KEYS)


def main() -> None:
    """Run the trial that the command line names."""
    plan, folder = sys.argv[1:]
    print(RESULT.dump_json(run(PLAN.validate_json(plan), Path(folder))).decode())


if __name__ == "__main__":
    main()
