"""The tables of the benchmark report."""

from collections.abc import Sequence

from rich import box
from rich.console import Console
from rich.table import Table

from benchmarks.harness.measurement import DiskResult, display_name
from benchmarks.harness.report import ScenarioRow, TargetRow, Verdict

_STYLES: dict[Verdict, str] = {
    "goal met": "bold green",
    "met": "green",
    "missed": "bold red",
    "errors": "bold red",
    "not measured": "dim",
}


def print_scenarios(console: Console, rows: Sequence[ScenarioRow]) -> None:
    """Print the medians of all scenarios."""
    table = Table(
        title="Closed-loop throughput and latency (medians of all rounds)", box=box.SIMPLE, title_justify="left"
    )
    table.add_column("scenario")
    for name in ("in flight", "ops/s", "min–max", "p50 ms", "p99 ms", "errors"):
        table.add_column(name, justify="right")
    for row in rows:
        scenario, speed = row.scenario, row.ops_per_second
        table.add_row(
            scenario.label,
            str(scenario.outstanding),
            f"{speed.median:,.0f}",
            f"{speed.least:,.0f}–{speed.greatest:,.0f}",
            f"{row.p50_us / 1000:.2f}",
            f"{row.p99_us / 1000:.2f}",
            f"[bold red]{row.errors}[/]" if row.errors else "0",
        )
    console.print(table)
    for row in rows:
        if row.errors:
            console.print(
                f"{row.scenario.label}, {row.scenario.outstanding} in flight: the last error was: {row.last_error}",
                style="red",
                markup=False,
            )


def print_slow_disks(console: Console, results: Sequence[DiskResult]) -> None:
    """Print the latencies of the slow-disk cases."""
    table = Table(title="Open-loop latency with slow disks, in ms", box=box.SIMPLE, title_justify="left")
    table.add_column("case")
    table.add_column("system")
    for name in ("get p50", "get p99", "put p50", "put p99", "errors"):
        table.add_column(name, justify="right")
    for case in dict.fromkeys(result.case for result in results):
        for result in (result for result in results if result.case == case):
            samples = (result.gets, result.puts)
            latencies = [f"{us / 1000:.1f}" for sample in samples for us in (sample.p50_us, sample.p99_us)]
            table.add_row(case, result.system, *latencies, str(sum(sample.errors for sample in samples)))
    console.print(table)


def print_targets(console: Console, rows: Sequence[TargetRow], *, title: str) -> None:
    """Print each performance target with its median ratio, range and verdict."""
    table = Table(title=title, box=box.SIMPLE, title_justify="left")
    table.add_column("ratio")
    for name in ("median", "min–max", "floor", "goal"):
        table.add_column(name, justify="right")
    table.add_column("verdict")
    for row in rows:
        ratio = row.ratio
        table.add_row(
            display_name(row.target.name),
            "–" if ratio is None else f"{ratio.median:.2f}",
            "–" if ratio is None else f"{ratio.least:.2f}–{ratio.greatest:.2f}",
            f"{row.target.floor:g}",
            f"{row.target.goal:g}",
            f"[{_STYLES[row.verdict]}]{row.verdict}[/]",
        )
    console.print(table)
