"""``python -m benchmarks.storage``: compare the LSM engine with other embedded stores in interleaved rounds.

``make bench-storage`` installs the other engines and takes half an hour to an hour. LevelDB's binding has no wheel, so
it needs a C++ compiler and LevelDB's headers (``libleveldb-dev`` on Debian). The benchmark uses 22-byte keys in batches
of 64. The kvbus engine and LevelDB have 256 MiB of memory each, and the other engines use their default cache sizes.
"""

import json
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Literal, NoReturn

import typer
from rich.console import Console

from benchmarks.harness.machine import STOLEN_PERCENT, describe_machine
from benchmarks.harness.measurement import BenchmarkError
from benchmarks.harness.processes import CHECKOUT
from benchmarks.harness.report import TargetRow, targets_document
from benchmarks.harness.tables import print_targets
from benchmarks.storage.rounds import PEER_ROUNDS, Run, measure
from benchmarks.storage.stall import FULL_STALL, QUICK_STALL, StallPlan
from benchmarks.storage.store import StoreName, System
from benchmarks.storage.systems import SYSTEMS
from benchmarks.storage.tables import print_puts, print_reads, print_settings, print_stalls
from benchmarks.storage.targets import TARGETS, target_row
from benchmarks.storage.workload import FULL, QUICK, Workload

_FULL_ROUNDS, _QUICK_ROUNDS = 7, 1
_TERMINAL_COLUMNS = 120
_NOTES = (
    "Keys are 22 bytes long and in random order. Values are incompressible. Each trial has its own process and "
    "directory.",
    "Written: write amplification, from the kernel's count of bytes written until the store had settled. The figure "
    "in brackets uses the store's own count of log, flush and compaction bytes, which excludes log preallocation.",
    "Stored: space amplification after a full compaction.",
    f"Figures are medians of all rounds. After the first {PEER_ROUNDS} rounds, only the trials that a target needs "
    "are run. Reads are measured after the synced puts have settled. Each ratio is calculated per round. "
    "A wide range suggests other load on this machine.",
)


@dataclass(frozen=True, kw_only=True, slots=True)
class Plan:
    """The stores, workloads and number of rounds to measure."""

    quick: bool
    systems: Sequence[System]
    workloads: Sequence[Workload]
    stall: StallPlan | None
    rounds: int
    skipped: Mapping[StoreName, str]

    @classmethod
    def choose(cls, only: Sequence[str], *, quick: bool, rounds: int | None) -> Plan:
        """Select the stores in ``only`` that are installed. An empty ``only`` selects all installed stores."""
        unknown = [name for name in only if name not in SYSTEMS]
        if unknown:
            raise typer.BadParameter(f"unknown store {', '.join(unknown)}; the stores are: {', '.join(SYSTEMS)}")
        wanted = [system for system in SYSTEMS.values() if not only or system.name in only]
        skipped: dict[StoreName, str] = {
            system.name: reason for system in wanted if (reason := system.missing()) is not None
        }
        return cls(
            quick=quick,
            systems=[system for system in wanted if system.name not in skipped],
            workloads=QUICK if quick else FULL,
            stall=(QUICK_STALL if quick else FULL_STALL) if not only or "lsm" in only else None,
            rounds=rounds or (_QUICK_ROUNDS if quick else _FULL_ROUNDS),
            skipped=skipped,
        )


def main(
    quick: Annotated[
        bool, typer.Option("--quick", description="Run a smoke test: one round with little data.")
    ] = False,
    rounds: Annotated[
        int | None, typer.Option(ge=1, description=f"The number of rounds.  [default: {_FULL_ROUNDS}]")
    ] = None,
    only: Annotated[list[str] | None, typer.Option(description="Measure only this store. May be repeated.")] = None,
    main_only: Annotated[bool, typer.Option("--main", description="Measure only synced values of 100 bytes.")] = False,
    output: Annotated[
        Literal["table", "json"], typer.Option("--output", "-o", description="The output format.")
    ] = "table",
    folder: Annotated[
        Path,
        typer.Option("--dir", description="The directory for temporary data. Use a real disk, or fsync costs nothing."),
    ] = CHECKOUT / ".bench",
    check: Annotated[
        bool, typer.Option("--check", description="Exit with status 1 unless every floor is met.")
    ] = False,
) -> None:
    """Compare the kvbus engine with other embedded stores. Stores that are not installed are listed and skipped."""
    plan = Plan.choose(only or [], quick=quick, rounds=rounds)
    if main_only:
        plan = replace(plan, workloads=plan.workloads[:1], stall=None)
    # A pipe has no width, and the default of 80 columns would wrap the tables.
    console = Console(width=None if sys.stdout.isatty() else _TERMINAL_COLUMNS)
    progress = Console(stderr=True)
    signal.signal(signal.SIGTERM, _terminated)
    folder.mkdir(parents=True, exist_ok=True)
    machine = describe_machine(folder)
    run = Run()
    interrupted = False
    try:
        with tempfile.TemporaryDirectory(dir=folder) as run_folder:
            measure(
                plan.systems,
                plan.workloads,
                plan.stall,
                Path(run_folder),
                rounds=plan.rounds,
                smoke=quick,
                log=lambda line: progress.print(line, style="dim", highlight=False, markup=False),
                results=run,
            )
    except BenchmarkError as error:
        progress.print(str(error), style="red", markup=False)
        sys.exit(2)
    except KeyboardInterrupt:
        progress.print("interrupted; all processes have been stopped, and partial results follow", style="red")
        interrupted = True
    rows = [target_row(target, run.figures) for target in TARGETS]
    if output == "json":
        print(json.dumps(_document(plan, run, rows, machine), indent=2))
    else:
        _report(console, plan, run, rows, machine)
    if interrupted:
        sys.exit(130)
    if check and not all(row.passed for row in rows):
        sys.exit(1)


def _report(console: Console, plan: Plan, run: Run, rows: Sequence[TargetRow], machine: Mapping[str, object]) -> None:
    console.print("  ".join(f"{name} {value}" for name, value in machine.items()), highlight=False)
    print_puts(console, run, plan.workloads)
    for value_bytes in dict.fromkeys(workload.value_bytes for workload in plan.workloads):
        print_reads(console, run, value_bytes)
    print_stalls(console, run)
    meaning = "smoke test, too small to be meaningful" if plan.quick else f"median and range of {run.rounds} rounds"
    print_targets(console, rows, title=f"kvbus lsm compared with its baselines ({meaning})")
    for name, reason in plan.skipped.items():
        console.print(f"{SYSTEMS[name].label} was not measured: {reason}", markup=False)
    print_settings(console, plan.systems)
    for note in _NOTES:
        console.print(note, style="dim", highlight=False)
    if run.disturbed:
        console.print(
            f"Trials repeated because CPU steal exceeded {STOLEN_PERCENT:g} %: {run.disturbed}.",
            style="dim",
        )
    if run.loads:
        console.print(f"Load averages before the trials: {min(run.loads):.1f} to {max(run.loads):.1f}.", style="dim")


def _document(plan: Plan, run: Run, rows: Sequence[TargetRow], machine: Mapping[str, object]) -> dict[str, object]:
    return {
        "machine": dict(machine),
        "settings": {system.name: system.settings for system in plan.systems},
        "workloads": [asdict(workload) for workload in plan.workloads],
        "stall": None if plan.stall is None else asdict(plan.stall),
        "figures": [
            {**asdict(cell), "rounds": [asdict(figures) for figures in samples]}
            for cell, samples in run.figures.items()
        ],
        "amplification": [
            {**asdict(cell), "rounds": [asdict(each) for each in samples]}
            for cell, samples in run.amplifications.items()
        ],
        "load_averages": run.loads,
        "disturbed": run.disturbed,
        "bars": targets_document(rows),
        "skipped": dict(plan.skipped),
    }


def _terminated(number: int, frame: object) -> NoReturn:
    raise KeyboardInterrupt


if __name__ == "__main__":
    typer.run(main)
