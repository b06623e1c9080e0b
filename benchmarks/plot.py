"""``python -m benchmarks.plot RESULT.json``: draw the plot and print the Markdown tables of the performance page.

``python -m benchmarks --json RESULT.json`` writes the input. This module needs only matplotlib, from the dependency
group ``bench``, so it also runs in an environment without kvbus.
"""

import json
import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any

Figures = dict[str, float]
Rows = dict[tuple[str, ...], dict[str, Figures]]
"""The figures of each workload, by system. A key holds the first cells of the workload's table row."""

_SYSTEMS = {"kvbus": "AP", "kvbus CP": "CP", "etcd": "etcd"}
_COLOURS = {"AP": "#0072b2", "CP": "#009e73", "etcd": "#999999"}
_CLIENTS = {"packed": "Python client", "bare DEALERs": "Plain sockets"}
_UNBATCHED_CLIENTS = {"small clients": "Plain sockets", "blocking": "Python client", "no pipelining": "Redis gateway"}
_FIGURES = ("ops_per_second", "p50_us", "p99_us")
_BAR_HEIGHT = 0.27


def _summary(samples: Sequence[Figures]) -> Figures:
    summary = {figure: median(sample[figure] for sample in samples) for figure in _FIGURES}
    return {**summary, "errors": sum(sample["errors"] for sample in samples)}


def closed_loop_rows(result: dict[str, Any], clients: dict[str, str] = _CLIENTS) -> Rows:
    """Return the medians of each workload of kvbus, together with those of the matching workload of etcd."""
    medians = {
        (each["system"], each["way"], each["op"], each["outstanding"]): _summary(each["rounds"])
        for each in result["scenarios"]
        if each["rounds"]
    }
    rows: Rows = {}
    for way, client in clients.items():
        for op in ("put_many", "get_many", "put", "get"):
            for in_flight in sorted({key[3] for key in medians}):
                keys = {name: (system, way, op, in_flight) for system, name in _SYSTEMS.items()}
                keys["etcd"] = ("etcd", "packed", op, in_flight)
                by_system = {name: medians[key] for name, key in keys.items() if key in medians}
                if by_system.keys() - {"etcd"}:
                    rows[client, op, str(in_flight)] = by_system
    return rows


def slow_disk_rows(result: dict[str, Any]) -> Rows:
    """Return the figures of the gets and the puts in each slow-disk case."""
    rows: Rows = {}
    for each in result.get("slow_disks", ()):
        case = each["case"].removeprefix("slow disks: ").capitalize()
        for op in ("get", "put"):
            rows.setdefault((case, op), {})[_SYSTEMS[each["system"]]] = each[f"{op}s"]
    return rows


def markdown(heads: Sequence[str], rows: Rows, figures: Sequence[str]) -> str:
    """Return a table with one column for each figure and system. ``heads`` names the cells of the rows' keys."""
    units = {"ops_per_second": "ops/s", "p50_us": "p50 (ms)", "p99_us": "p99 (ms)"}
    columns = [(system, figure) for figure in figures for system in _COLOURS]
    lines = [[*heads, *(f"{system} {units[figure]}" for system, figure in columns)]]
    lines.append(["---"] * len(heads) + ["---:"] * len(columns))
    for key, by_system in rows.items():
        cells = [_text(_value(by_system[system], figure)) if system in by_system else "" for system, figure in columns]
        lines.append([*key, *cells])
    failures = [
        f"\n{system} had {sample['errors']} failed operations in this row: {', '.join(key)}.\n"
        for key, by_system in rows.items()
        for system, sample in by_system.items()
        if sample["errors"]
    ]
    return "".join([*(f"| {' | '.join(line)} |\n" for line in lines), *failures])


def _value(sample: Figures, figure: str) -> float:
    return sample[figure] / 1000 if figure.endswith("_us") else sample[figure]


def _text(value: float) -> str:
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def _panel(axes: Any, title: str, rows: dict[str, dict[str, Figures]], figure: str) -> None:
    for offset, (system, colour) in enumerate(_COLOURS.items(), -1):
        values = {
            at: _value(by_system[system], figure) for at, by_system in enumerate(rows.values()) if system in by_system
        }
        places = [at + offset * _BAR_HEIGHT for at in values]
        bars = axes.barh(places, list(values.values()), _BAR_HEIGHT, color=colour, label=system)
        axes.bar_label(bars, [_text(value) for value in values.values()], padding=3, fontsize=8)
    axes.set_yticks(range(len(rows)), list(rows))
    axes.invert_yaxis()
    axes.set_title(title, loc="left", fontsize=10, fontweight="bold")
    axes.set_xticks([])
    axes.margins(x=0.15)
    axes.spines[["top", "right", "bottom"]].set_visible(False)


def draw(unbatched: Rows, batched: Rows, slow_disks: Rows, path: Path) -> None:
    """Draw throughput with and without batches, single requests and a stalled disk, as far as they were measured."""
    pyplot = import_module("matplotlib.pyplot")
    many = {f"{op}, {count} clients\n{client}": row for (client, op, count), row in unbatched.items() if count != "1"}
    single = {f"{op}\n{client}": row for (client, op, count), row in unbatched.items() if count == "1"}
    batches = {op: row for (_, op, _), row in batched.items() if op.endswith("_many")}
    stalled = {op: row for (case, op), row in slow_disks.items() if "stall" in case}
    panels = [
        ("Many clients with one request each: operations per second", many, "ops_per_second"),
        ("One client with one request: p50 latency in ms", single, "p50_us"),
        ("Batches of 128 keys, as transactions in etcd: keys per second", batches, "ops_per_second"),
        ("One of three disks stalls for 3 s: p99 latency in ms", stalled, "p99_us"),
    ]
    # A fixed salt and no date make the file reproducible.
    pyplot.rcParams.update({"svg.hashsalt": "kvbus", "svg.fonttype": "none", "font.size": 9})
    picture, grid = pyplot.subplots(2, 2, figsize=(11, 6), height_ratios=(3, 2), layout="constrained")
    for axes, (title, rows, figure) in zip(grid.flat, panels, strict=True):
        if rows:
            _panel(axes, title, rows, figure)
        else:
            axes.set_axis_off()
    patch = import_module("matplotlib.patches").Patch
    handles = [patch(color=colour, label=system) for system, colour in _COLOURS.items()]
    picture.legend(handles=handles, loc="outside upper center", ncols=len(handles), frameon=False)
    picture.savefig(path, metadata={"Date": None})


def main() -> None:
    """Print the tables and write the plot."""
    parser = ArgumentParser(prog="python -m benchmarks.plot", description="Plot a benchmark result and print tables.")
    parser.add_argument("result", type=Path, help="the file that python -m benchmarks --json wrote")
    default = Path(__file__).resolve().parents[1] / "docs" / "images" / "performance.svg"
    parser.add_argument(
        "--output", type=Path, default=default, help="the picture (default: docs/images/performance.svg)"
    )
    arguments = parser.parse_args()
    try:
        result = json.loads(arguments.result.read_text(encoding="utf-8"))
        unbatched, batched = closed_loop_rows(result, _UNBATCHED_CLIENTS), closed_loop_rows(result)
        slow_disks = slow_disk_rows(result)
    except (OSError, ValueError, KeyError, TypeError) as error:
        sys.exit(f"cannot read {arguments.result} ({error}); write it with python -m benchmarks --json FILE")
    for rows, concurrency in ((unbatched, "Clients"), (batched, "In flight")):
        for figures in (_FIGURES[:1], _FIGURES[1:]) if rows else ():
            print(markdown(("Client", "Operation", concurrency), rows, figures))
    if slow_disks:
        print(markdown(("Disks", "Operation"), slow_disks, _FIGURES[1:]))
    try:
        draw(unbatched, batched, slow_disks, arguments.output)
    except ModuleNotFoundError as error:
        sys.exit(f"the plot was not drawn ({error}); install matplotlib with pip install --group bench")


if __name__ == "__main__":
    main()
