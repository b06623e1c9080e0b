"""``python -m benchmarks.overload_plot RESULT.json``: plot goodput against offered load, and print a Markdown table.

``python -m benchmarks.overload`` writes the input. Like :mod:`benchmarks.plot`, this module needs only matplotlib.
"""

import json
import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from importlib import import_module
from itertools import groupby
from pathlib import Path
from typing import TypedDict

HEADER = (
    "| System | Keys per request | Capacity (keys/s) | Offered load | Goodput | Refused | Timed out |\n"
    "| --- | ---: | ---: | ---: | ---: | ---: | ---: |"
)
_STYLES = (("#0072b2", "o"), ("#009e73", "s"), ("#d55e00", "^"))


class Point(TypedDict):
    """One measurement. ``offered`` and ``goodput`` are multiples of ``capacity``, and the failures are shares."""

    system: str
    batch: int
    capacity: float
    offered: float
    goodput: float
    refused: float
    timed_out: float


def row(point: Point) -> str:
    """Return one row of the table."""
    return (
        f"| {point['system']} | {point['batch']} | {point['capacity']:,.0f} | {point['offered']:.1f} "
        f"| {point['goodput']:.2f} | {point['refused'] * 100:.0f} % | {point['timed_out'] * 100:.1f} % |"
    )


def draw(points: Sequence[Point], cores: int, path: Path) -> None:
    """Draw one panel per request size."""
    pyplot = import_module("matplotlib.pyplot")
    # A fixed salt and no date make the file reproducible.
    pyplot.rcParams.update({"svg.hashsalt": "kvbus", "svg.fonttype": "none", "font.size": 9})
    batches = list(dict.fromkeys(each["batch"] for each in points))
    picture, grid = pyplot.subplots(1, len(batches), figsize=(9, 4), sharey=True, squeeze=False, layout="constrained")
    for axes, batch in zip(grid.flat, batches, strict=True):
        axes.plot([0, 1, 4], [0, 1, 1], ":", color="#999999")
        systems = groupby((each for each in points if each["batch"] == batch), lambda each: each["system"])
        for (system, group), (colour, marker) in zip(systems, _STYLES, strict=False):
            series = list(group)
            offered, goodput = [each["offered"] for each in series], [each["goodput"] for each in series]
            label = f"{system}, capacity {series[0]['capacity']:,.0f} keys/s"
            axes.plot(offered, goodput, color=colour, marker=marker, markersize=4, label=label)
        axes.set_title(f"Writes of {batch} key{'s' * (batch > 1)}", loc="left", fontsize=9, fontweight="bold")
        axes.set_xlabel("Offered load relative to capacity")
        axes.legend(frameon=False, loc="upper center", bbox_to_anchor=(0.5, -0.18))
        axes.grid(axis="y", color="#eeeeee")
        axes.spines[["top", "right"]].set_visible(False)
    grid.flat[0].set_ylabel("Goodput relative to capacity")
    picture.suptitle(f"Three nodes and the load generator on one machine with {cores} cores", fontsize=10)
    picture.savefig(path, metadata={"Date": None})


def main() -> None:
    """Print the Markdown for the performance page and write the plot."""
    parser = ArgumentParser(prog="python -m benchmarks.overload_plot", description="Plot goodput and print a table.")
    parser.add_argument("result", type=Path, help="the file that python -m benchmarks.overload wrote")
    default = Path(__file__).resolve().parents[1] / "docs" / "images" / "overload.svg"
    parser.add_argument("--output", type=Path, default=default, help="the picture (default: docs/images/overload.svg)")
    arguments = parser.parse_args()
    try:
        report = json.loads(arguments.result.read_text(encoding="utf-8"))
        points, cores = report["points"], report["machine"]["cores"]
        print(HEADER, *map(row, points), sep="\n")
    except (OSError, ValueError, KeyError, TypeError) as error:
        sys.exit(f"cannot read {arguments.result} ({error}); write it with python -m benchmarks.overload --json FILE")
    try:
        draw(points, cores, arguments.output)
    except ModuleNotFoundError as error:
        sys.exit(f"the plot was not drawn ({error}); install matplotlib with pip install --group bench")


if __name__ == "__main__":
    main()
