"""The runner for interleaved rounds. Trials run sequentially, each in its own process and directory."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from time import monotonic

from benchmarks.machine import least_disturbed
from benchmarks.processes import module, run
from benchmarks.storage.bars import BARS
from benchmarks.storage.figures import RESULT, Amplification, Cell, Figures, TrialResult
from benchmarks.storage.stall import PLAN, VALUE_BYTES, StallPlan
from benchmarks.storage.store import StoreName, System
from benchmarks.storage.trial import WORKLOAD
from benchmarks.storage.workload import Workload

PEER_ROUNDS = 3
"""The number of rounds for all stores. A median of three is noisy, so trials that a target uses get more rounds."""

_TRIAL_SECONDS = 900.0
_MAX_ATTEMPTS = 2

Say = Callable[[str], None]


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
    compared = {(cell.store, cell.value_bytes, cell.synced) for bar in BARS for cell in (bar.ours, bar.theirs)}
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
    say: Say,
    found: Run,
) -> None:
    """Run all rounds. ``found`` receives the results and keeps them if the run is interrupted.

    A trial with high CPU steal is repeated once. A ``smoke`` test repeats nothing, and it does not wait for the
    previous trial's writes to reach the disk.

    Raises:
        BenchmarkError: A trial failed.
    """
    trial = partial(_trial, found, folder, smoke)
    for number in range(rounds):
        for system, workload in trials_of(number, systems, workloads):
            say(f"round {number + 1}/{rounds}  {system.label}, {workload.label}")
            arguments = (system.name, WORKLOAD.dump_json(workload).decode())
            result = trial("benchmarks.storage.trial", *arguments)
            _record(found, system.name, workload.value_bytes, workload.synced, result)
        if stall is not None:
            say(f"round {number + 1}/{rounds}  stalls")
            result = trial("benchmarks.storage.stall", PLAN.dump_json(stall).decode())
            _record(found, "lsm", VALUE_BYTES, True, result)
        found.rounds += 1


def _trial(found: Run, folder: Path, smoke: bool, name: str, *arguments: str) -> TrialResult:
    if not smoke:
        os.sync()
    found.loads.append(os.getloadavg()[0])
    result, disturbed = least_disturbed(
        partial(_run_once, folder, name, *arguments), most_tries=1 if smoke else _MAX_ATTEMPTS
    )
    found.disturbed += disturbed
    return result


def _run_once(folder: Path, name: str, *arguments: str) -> TrialResult:
    place = folder / f"{monotonic():.6f}"
    place.mkdir()
    try:
        return RESULT.validate_json(run(module(name, *arguments, str(place)), _TRIAL_SECONDS))
    finally:
        shutil.rmtree(place, ignore_errors=True)


def _record(found: Run, store: StoreName, value_bytes: int, synced: bool, result: TrialResult) -> None:
    for phase, figures in result.phases.items():
        found.figures.setdefault(Cell(store, phase, value_bytes, synced), []).append(figures)
    if result.amplification is not None:
        found.amplifications.setdefault(Cell(store, "put", value_bytes, synced), []).append(result.amplification)
