"""The work of the three nodes for one request at a time, in counts that hardly depend on the machine's speed."""

from __future__ import annotations

import json
import os
import signal
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic, sleep

from benchmarks.comparison.closed_loop import Log, Run
from benchmarks.harness.machine import thread_usage
from benchmarks.harness.measurement import BenchmarkError, Work
from benchmarks.harness.processes import Children
from benchmarks.loads.blocking import BlockingLoad
from benchmarks.systems.kvbus_cluster import Kvbus, KvbusCp
from kvbus import Client
from tests.live.polling import poll

NAME = "work per operation"
_KEYS, _OPERATIONS = 1000, 500
_SIGNAL_SECONDS = 10.0
# After a write, AP nodes build Merkle trees, and CP nodes balance their leaders.
_SETTLE_SECONDS = 3.0


def measure(folder: Path, *, log: Log, run: Run) -> None:
    """Count the work of a put and a get in each mode, and add the results to ``run``.

    Raises:
        BenchmarkError: A cluster does not start, or a node does not report its counts.
    """
    if thread_usage([os.getpid()]) is None:
        run.skipped[NAME] = "counting context switches needs Linux"
        return
    for make in (Kvbus, KvbusCp):
        with TemporaryDirectory(dir=folder) as run_folder, Children(Path(run_folder)) as children:
            system = make(children)
            log(f"counting the work of {system.name}")
            system.start_nodes(probe=Path(__file__).with_name("probe"))
            with Client(system.addresses) as client:
                load = BlockingLoad(client, _KEYS)
                load.fill()
                sleep(_SETTLE_SECONDS)
                for op in ("put", "get"):
                    counts = _count(load.operation(op), system.process_ids(), children.folder)
                    run.work.append(Work(system.name, op, *counts))


def _count(operation: Callable[[], object], pids: Sequence[int], folder: Path) -> tuple[float, float, float]:
    """Return the bytecodes, steps and context switches per operation. Tracing is slow, so it has a run of its own."""
    before = thread_usage(pids)
    for _ in range(_OPERATIONS):
        operation()
    after = thread_usage(pids)
    assert before is not None
    assert after is not None
    _signal(pids, signal.SIGUSR1, folder)
    for _ in range(_OPERATIONS):
        operation()
    bytecodes, calls = _signal(pids, signal.SIGUSR2, folder)
    switches = after.context_switches - before.context_switches
    return bytecodes.total() / _OPERATIONS, calls["Node.step"] / _OPERATIONS, switches / _OPERATIONS


def _signal(pids: Sequence[int], number: int, folder: Path) -> tuple[Counter[str], Counter[str]]:
    """Signal the probes, and return the bytecodes and the calls of each function since the previous signal."""
    bytecodes, calls = Counter[str](), Counter[str]()
    for pid in pids:
        os.kill(pid, number)
    deadline = monotonic() + _SIGNAL_SECONDS
    for pid in pids:
        result = folder / f"{pid}-{number}.json"
        if not poll(result.exists, seconds=deadline - monotonic(), pause_seconds=0.01):
            raise BenchmarkError(f"the node with the process id {pid} did not report its bytecodes")
        counts = json.loads(result.read_text(encoding="utf-8"))
        result.unlink()
        bytecodes.update(counts["bytecodes"])
        calls.update(counts["calls"])
    return bytecodes, calls
