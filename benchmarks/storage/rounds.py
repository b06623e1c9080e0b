"""The runner for interleaved rounds. Trials run sequentially, each in its own process and directory."""

import os
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from time import monotonic

from benchmarks.harness.machine import least_disturbed
from benchmarks.harness.processes import module, run
from benchmarks.storage.figures import RESULT, Amplification, Cell, Figures, TrialResult
from benchmarks.storage.stall import PLAN, VALUE_BYTES, StallPlan
from benchmarks.storage.store import StoreName, System
from benchmarks.storage.targets import TARGETS
from benchmarks.storage.trial import WORKLOAD
from benchmarks.storage.workload import Workload

PEER_ROUNDS = 3
"""The number of rounds for all stores. A median of three is noisy, so trials that a target uses get more rounds."""

_TRIAL_SECONDS = 900.0
_MAX_ATTEMPTS = 2

Log = Callable[[str], None]


@dataclass(slots=True)
class Run:
    """The results of a run, round by round.

    ``loads`` holds the machine's load average before each trial. ``disturbed`` is the number of trials that were
    discarded because of CPU steal. ``rounds`` is the number of completed rounds.
    """

    figures: dict[Cell, list[Figures]] = field(default_factory=dict[Cell, list[Figures]])
    amplifications: dict[Cell, list[Amplification]] = field(default_factory=dict[Cell, list[Amplification]])
    loads: list[float] = field(default_factory=list[float])
    disturbed: int = 0
    rounds: int = 0


def trials_of(number: int, systems: Sequence[System], workloads: Sequence[Workload]) -> list[tuple[System, Workload]]:
    """Return the trials of the round with the zero-based index ``number``.

    Stores that are compared run consecutively. Every other round runs in reverse order, so that drift does not favour
    the first store.
    """
    compared = {
        (cell.store, cell.value_bytes, cell.synced) for target in TARGETS for cell in (target.ours, target.theirs)
    }
    trials = [
        (system, workload)
        for workload in workloads
        for system in systems
        if number < PEER_ROUNDS or (system.name, workload.value_bytes, workload.synced) in compared
    ]
    return trials if number % 2 == 0 else trials[::-1]


def measure(
    systems: Sequence[System],
    workloads: Sequence[Workload],
    stall: StallPlan | None,
    folder: Path,
    *,
    rounds: int,
    smoke: bool,
    log: Log,
    results: Run,
) -> None:
    """Run all rounds. ``results`` receives the results and keeps them if the run is interrupted.

    A trial with high CPU steal is repeated once. A ``smoke`` test repeats nothing, and it does not wait for the
    previous trial's writes to reach the disk.

    Raises:
        BenchmarkError: A trial failed.
    """
    trial = partial(_trial, results, folder, smoke)
    for number in range(rounds):
        for system, workload in trials_of(number, systems, workloads):
            log(f"round {number + 1}/{rounds}  {system.label}, {workload.label}")
            arguments = (system.name, WORKLOAD.dump_json(workload).decode())
            result = trial("benchmarks.storage.trial", *arguments)
            _record(results, system.name, workload.value_bytes, workload.synced, result)
        if stall is not None:
            log(f"round {number + 1}/{rounds}  stalls")
            result = trial("benchmarks.storage.stall", PLAN.dump_json(stall).decode())
            _record(results, "lsm", VALUE_BYTES, True, result)
        results.rounds += 1


def _trial(results: Run, folder: Path, smoke: bool, name: str, *arguments: str) -> TrialResult:
    if not smoke:
        os.sync()
    results.loads.append(os.getloadavg()[0])
    result, disturbed = least_disturbed(
        partial(_run_once, folder, name, *arguments), max_attempts=1 if smoke else _MAX_ATTEMPTS
    )
    results.disturbed += disturbed
    return result


def _run_once(folder: Path, name: str, *arguments: str) -> TrialResult:
    run_folder = folder / f"{monotonic():.6f}"
    run_folder.mkdir()
    try:
        return RESULT.validate_json(run(module(name, *arguments, str(run_folder)), _TRIAL_SECONDS))
    finally:
        shutil.rmtree(run_folder, ignore_errors=True)


def _record(results: Run, store: StoreName, value_bytes: int, synced: bool, result: TrialResult) -> None:
    for phase, figures in result.phases.items():
        results.figures.setdefault(Cell(store, phase, value_bytes, synced), []).append(figures)
    if result.amplification is not None:
        results.amplifications.setdefault(Cell(store, "put", value_bytes, synced), []).append(result.amplification)
