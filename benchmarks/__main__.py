"""``python -m benchmarks``: compare kvbus with etcd and Redis in interleaved rounds.

``--quick`` gives a first impression. ``--only`` selects a part, such as "one each", "batches", "gateway", "tags:" or
"slow disks". ``--json`` saves the results for :mod:`benchmarks.plot`. Systems that are not installed are skipped. Put
etcd 3.5 or newer on the path: earlier versions, including that of Debian 12, copy a buffer for every read and are
several times slower after a bulk load.

Each system has three nodes and keeps running throughout the five rounds of 3 s. Each measurement waits until every
system has finished its background work. Ratios are calculated separately for each round. Writes overwrite existing
keys, and etcd is driven by its Go client. A single client connects to the leader of etcd. More clients share eight
connections to all members.

With one request each, the clients on plain sockets have their own connections and route requests as the Python client
does, and the Python client is the blocking one. With many requests in flight, the client on plain sockets uses the
nodes in turn, and the Python client is the asyncio one. The secured cluster holds fewer keys than the others, which can
hide a small cost of encryption.

Each transaction checks the revisions of two keys and overwrites both, and concurrent transactions use different tags.
The ordered scan returns the last 10 of 100,000 keys under one tag. Each case with slow disks needs Linux and runs once
for 7 s, with requests at random times, of which 30 % are puts.
"""

import json
import signal
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, NoReturn

import typer
from rich.console import Console

from benchmarks.comparison import slow_disks
from benchmarks.comparison.closed_loop import Run, measure
from benchmarks.harness.machine import STOLEN_PERCENT, describe_machine
from benchmarks.harness.measurement import (
    BATCH_KEYS,
    KEYS,
    OPEN_LOOP_PUT_SHARE,
    OPEN_LOOP_RATE,
    VALUE_BYTES,
    BenchmarkError,
    Scenario,
    display_name,
)
from benchmarks.harness.processes import CHECKOUT, Children
from benchmarks.harness.report import TargetRow, document, scenario_rows, target_rows
from benchmarks.harness.tables import print_scenarios, print_slow_disks, print_targets
from benchmarks.harness.targets import TARGETS, Target, scenarios
from benchmarks.systems import etcd

_FULL = (5, 3.0)
_QUICK = (1, 3.0)
_TERMINAL_COLUMNS = 110
_NOTES = (
    "Puts overwrite {keys:,} keys with values of {value} B.",
    "One each: every client has its own connections and one request in flight. The small clients route as the Python "
    "client does. The secured cluster is compared with the unsecured one, through the blocking client.",
    "Plain sockets: one DEALER socket per node, used round-robin, with one operation per frame.",
    f"Batches: each call has {BATCH_KEYS} keys, which etcd receives as one transaction. The throughput counts keys.",
    "512 in flight: the Python client combines concurrent calls into batches, and the client of etcd does not.",
    "Incr: all callers share one client and increment one counter in a typed AP keyspace.",
    "Gateway: eight connections send pipelines of 64 Redis commands to one gateway process.",
    "The etcd gets are linearizable. A Redis put is SET followed by WAIT 1, with an fsync on every write.",
    "Tags: a CP keyspace with hash tags. A txn checks the revisions of two keys and overwrites both, in etcd too. "
    "A scan returns the last 10 of {keys:,} keys under one tag, with their values.",
    "Each ratio is calculated per round, and the result is the median of {rounds} rounds of {seconds:g} s. "
    "A wide range suggests other load on this machine.",
)
_DISK_NOTE = (
    f"Slow disks: each case runs once for {slow_disks.SECONDS:g} s, with {OPEN_LOOP_RATE} requests per second to all "
    f"three nodes, of which {OPEN_LOOP_PUT_SHARE:.0%} are puts. The stalled etcd member is a follower."
)


@dataclass(frozen=True, kw_only=True, slots=True)
class Plan:
    """The scenarios and performance targets to measure, and the number and length of the rounds."""

    scenarios: list[Scenario]
    targets: list[Target]
    disk_cases: list[slow_disks.DiskCase]
    rounds: int
    seconds: float

    @classmethod
    def choose(cls, only: Sequence[str], rounds: int, seconds: float) -> Plan:
        """Select the targets and slow-disk cases whose names contain a text in ``only``, or all if it is empty."""

        def matches(name: str, texts: Sequence[str]) -> bool:
            return not texts or any(text in name or text in display_name(name) for text in texts)

        names = [each.name for each in TARGETS + slow_disks.CASES]
        for text in only:
            if not any(matches(name, [text]) for name in names):
                known = "; ".join(map(display_name, names))
                raise typer.BadParameter(f"no target's name contains {text!r}; the targets are: {known}")
        cases = [case for case in slow_disks.CASES if matches(case.name, only)]
        targets = [target for target in TARGETS if matches(target.name, only)]
        needed = [
            scenario for scenario in scenarios() if any(scenario in (target.ours, target.theirs) for target in targets)
        ]
        return cls(scenarios=needed, targets=targets, disk_cases=cases, rounds=rounds, seconds=seconds)


def main(
    quick: Annotated[bool, typer.Option("--quick", description="Run one round.")] = False,
    rounds: Annotated[
        int | None, typer.Option(ge=1, description=f"The number of rounds.  [default: {_FULL[0]}]")
    ] = None,
    seconds: Annotated[
        float | None, typer.Option(ge=0.1, description=f"Seconds per measurement.  [default: {_FULL[1]:g}]")
    ] = None,
    only: Annotated[
        list[str] | None,
        typer.Option(description="Measure only the targets whose names contain this text. May be repeated."),
    ] = None,
    json_file: Annotated[Path | None, typer.Option("--json", description="Write all results to this file.")] = None,
    folder: Annotated[
        Path,
        typer.Option("--dir", description="The directory for temporary data. Use a real disk, or fsync costs nothing."),
    ] = CHECKOUT / ".bench",
    check: Annotated[
        bool, typer.Option("--check", description="Exit with status 1 unless every floor is met.")
    ] = False,
) -> None:
    """Compare kvbus with etcd and Redis. Systems that are not installed are skipped."""
    default_rounds, default_seconds = _QUICK if quick else _FULL
    plan = Plan.choose(only or [], rounds or default_rounds, seconds or default_seconds)
    # A pipe has no width, and the default of 80 columns would wrap the tables.
    console = Console(width=None if sys.stdout.isatty() else _TERMINAL_COLUMNS)
    signal.signal(signal.SIGTERM, _terminated)
    folder.mkdir(parents=True, exist_ok=True)
    etcd_version = etcd.installed_version()
    machine = {**describe_machine(folder), "etcd": etcd_version}
    console.print("  ".join(f"{name} {value}" for name, value in machine.items()), highlight=False)
    run = Run()
    log = partial(console.print, style="dim", highlight=False, markup=False)
    try:
        if plan.scenarios:
            with tempfile.TemporaryDirectory(dir=folder) as run_folder, Children(Path(run_folder)) as children:
                measure(plan.scenarios, children, rounds=plan.rounds, seconds=plan.seconds, log=log, run=run)
        if plan.disk_cases:
            slow_disks.measure(plan.disk_cases, folder, log=log, run=run)
    except BenchmarkError as error:
        console.print(str(error), style="red", markup=False)
        sys.exit(2)
    except KeyboardInterrupt:
        console.print("interrupted; all processes have been stopped", style="red")
        sys.exit(130)
    rows = _report(console, plan, run, machine, json_file)
    if warning := etcd.version_warning(etcd_version):
        console.print(warning, style="yellow", highlight=False)
    if check and not all(row.passed for row in rows):
        sys.exit(1)


def _report(
    console: Console, plan: Plan, run: Run, machine: dict[str, object], json_file: Path | None
) -> list[TargetRow]:
    rows = target_rows(plan.targets, run.results)
    if plan.scenarios:
        print_scenarios(console, scenario_rows(run.results))
        title = "kvbus compared with its baselines (AP unless marked CP, W = R = 2, with fsync)"
        print_targets(console, rows, title=title)
    if run.disk_results:
        print_slow_disks(console, run.disk_results)
        console.print(_DISK_NOTE, style="dim", highlight=False)
    for name, reason in run.skipped.items():
        console.print(f"{name} was not measured: {reason}", markup=False)
    for note in _NOTES if plan.scenarios else ():
        text = note.format(keys=KEYS, value=VALUE_BYTES, rounds=plan.rounds, seconds=plan.seconds)
        console.print(text, style="dim", highlight=False)
    if run.disturbed:
        console.print(
            f"Measurements repeated because CPU steal exceeded {STOLEN_PERCENT:g} %: {run.disturbed}.",
            style="dim",
        )
    if run.unsettled:
        console.print(f"Measurements that began during background work: {run.unsettled}.", style="yellow")
    idle = ", ".join(f"{name} {percent:g} %" for name, percent in run.idle_percent.items())
    if idle:
        console.print(f"All servers keep running. Idle CPU usage, as a share of one core: {idle}.", style="dim")
    if json_file is not None:
        settings = {
            "rounds": plan.rounds, "seconds": plan.seconds, "keys": KEYS, "value_bytes": VALUE_BYTES,
            "idle_percent": run.idle_percent, "disturbed": run.disturbed, "unsettled": run.unsettled,
        }  # fmt: skip
        report = document(machine, settings, run.results, rows, run.skipped)
        report["slow_disks"] = [asdict(result) for result in run.disk_results]
        json_file.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")
    return rows


def _terminated(number: int, frame: object) -> NoReturn:
    raise KeyboardInterrupt


if __name__ == "__main__":
    typer.run(main)
