"""``python -m benchmarks.endurance_plot RESULT.json``: summarize and plot the samples of the endurance benchmark.

Like :mod:`benchmarks.plot`, this module needs only matplotlib.
"""

from __future__ import annotations

import json
import sys
from argparse import ArgumentParser
from collections.abc import Mapping, Sequence
from importlib import import_module
from itertools import pairwise
from math import nan
from pathlib import Path
from statistics import fmean, median
from typing import Literal, NotRequired, TypedDict

Series = Literal["disk_mib", "memory_mib", "lag_seconds", "cpu_percent", "p99_ms"]

_PANELS: Mapping[Series, str] = {
    "disk_mib": "Disk per node (MiB)",
    "memory_mib": "Memory per node, with its storage worker (MiB)",
    "lag_seconds": "Backlog: how long the oldest collectable record has waited (s)",
    "cpu_percent": "CPU usage of all cores (%)",
    "p99_ms": "p99 latency of all calls (ms)",
}
_COLOURS = {
    "n1": "#009e73",
    "n2": "#cc79a7",
    "n3": "#555555",
    "ap": "#0072b2",
    "cp": "#d55e00",
    "machine": "#000000",
    "offered": "#999999",
    "stored": "#0072b2",
}


class Sample(TypedDict):
    """The state of the cluster ``seconds`` after the start, and the results since the previous sample.

    ``disk_mib`` and ``memory_mib`` are indexed by node, ``cpu_percent`` has the single entry ``machine``, and the other
    mappings are indexed by mode. A node that is not running has no entry in ``memory_mib``. ``offered`` counts the AP
    sessions that were sent, and ``refused`` counts the failed calls whose error was definite.
    """

    seconds: float
    sessions: dict[str, int]
    calls: int
    failed: int
    offered: NotRequired[int]
    refused: NotRequired[int]
    disk_mib: dict[str, float]
    memory_mib: dict[str, float]
    lag_seconds: dict[str, float]
    cpu_percent: dict[str, float]
    p99_ms: dict[str, float]


class Spike(TypedDict):
    """A spike to the target rate ``rate``. ``start`` and ``end`` are the times of samples."""

    rate: int
    start: float
    end: float


class Report(TypedDict):
    """A whole run. ``rate`` is the target rate, and ``restarts`` holds the start and end of each restart in seconds."""

    machine: dict[str, object]
    rate: int
    samples: list[Sample]
    restarts: list[tuple[float, float]]
    failures: dict[str, int]
    sustainable_rate: NotRequired[int]
    spike: NotRequired[Spike]


def steady_samples(report: Report) -> list[Sample]:
    """Return the samples before the spike."""
    spike = report.get("spike")
    return [each for each in report["samples"] if spike is None or each["seconds"] <= spike["start"]]


def thirds(samples: Sequence[Sample]) -> tuple[Sequence[Sample], Sequence[Sample]]:
    """Return the samples of the middle third and of the last third of a run."""
    return samples[len(samples) // 3 : 2 * len(samples) // 3], samples[2 * len(samples) // 3 :]


def mean_of(samples: Sequence[Sample], series: Series) -> float:
    """Return the mean of a series over all samples and nodes."""
    return fmean(value for each in samples for value in each[series].values())


def summary(report: Report) -> str:
    """Return the achieved rates, the failures, and a comparison of the last two thirds of the steady load."""
    samples = steady_samples(report)
    seconds, parts = samples[-1]["seconds"], thirds(samples)
    ap, cp = (sum(each["sessions"][mode] for each in samples) / seconds for mode in ("ap", "cp"))
    lines = [
        f"new sessions per second: {ap:,.0f} AP (target {report['rate']:,}) and {cp:,.0f} CP",
        f"failed calls: {sum(report['failures'].values()):,} of {sum(each['calls'] for each in report['samples']):,}",
        *(f"  {count:,} {cause}" for cause, count in report["failures"].items()),
    ]
    if "sustainable_rate" in report:
        lines.append(f"sustainable rate S: {report['sustainable_rate']:,} AP sessions per second")
    if report["restarts"]:
        lines.append(f"rolling restart: {report['restarts'][-1][1] - report['restarts'][0][0]:.0f} s")
    resources: Mapping[str, Series] = {"disk": "disk_mib", "memory": "memory_mib"}
    for name, series in resources.items():
        middle, last = (mean_of(part, series) for part in parts)
        lines.append(
            f"mean {name} per node: {middle:.0f} MiB in the middle third, {last:.0f} MiB in the last third, "
            f"ratio {last / middle:.2f}"
        )
    for mode in ("ap", "cp"):
        lag = max(each["lag_seconds"].get(mode, 0) for each in samples)
        p99 = median([each["p99_ms"][mode] for each in samples if mode in each["p99_ms"]] or [nan])
        lines.append(f"{mode.upper()}: highest collection lag {lag:.0f} s, median of the samples' p99 {p99:.0f} ms")
    lines.append(f"mean CPU usage of the machine in the last third: {mean_of(parts[1], 'cpu_percent'):.0f} %")
    return "\n".join(lines)


def draw(report: Report, path: Path) -> None:
    """Draw one panel for each of load, disk, memory, backlog, CPU usage and latency, over a shared time axis."""
    pyplot = import_module("matplotlib.pyplot")
    # A fixed salt and no date make the file reproducible.
    pyplot.rcParams.update({"svg.hashsalt": "kvbus", "svg.fonttype": "none", "font.size": 9})
    samples, restarts = report["samples"], report["restarts"]
    minutes = [each["seconds"] / 60 for each in samples]
    picture, panels = pyplot.subplots(len(_PANELS) + 1, 1, figsize=(9, 10), sharex=True, layout="constrained")
    steady, spans = steady_samples(report), dict[str, tuple[float, float]]()
    if restarts:
        spans["rolling restart"] = restarts[0][0] / 60, restarts[-1][1] / 60
    if spike := report.get("spike"):
        spans["spike"] = spike["start"] / 60, spike["end"] / 60
    titles: list[tuple[Series | None, str]] = [(None, "New AP sessions per second"), *_PANELS.items()]
    for axes, (series, title) in zip(panels, titles, strict=True):
        points = _session_rates(samples) if series is None else [each[series] for each in samples]
        for name in dict.fromkeys(name for each in points for name in each):
            values = [each.get(name, nan) for each in points]
            label = name.upper() if name in ("ap", "cp") else name
            axes.plot(minutes, values, color=_COLOURS[name], linewidth=1, label=label)
        for span in spans.values():
            axes.axvspan(*span, color="#f0e442", alpha=0.4, linewidth=0)
        if series in ("disk_mib", "memory_mib"):
            for name, part in zip(("middle", "last"), thirds(steady), strict=True):
                mean, start, end = mean_of(part, series), part[0]["seconds"] / 60, part[-1]["seconds"] / 60
                axes.hlines(mean, start, end, color="black", linestyle="dashed", linewidth=0.8)
                text = f"mean of the {name} third: {mean:.0f}"
                axes.text((start + end) / 2, 0.04, text, ha="center", transform=axes.get_xaxis_transform())
        if series == "p99_ms":
            axes.set_yscale("log")
            axes.set_ylim(bottom=1)
            axes.yaxis.set_major_formatter("{x:,.0f}")
        else:
            axes.set_ylim(0, 1.15 * axes.get_ylim()[1])
        axes.set_title(title, loc="left", fontsize=9, fontweight="bold")
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
        axes.grid(axis="y", color="#eeeeee")
        axes.spines[["top", "right"]].set_visible(False)
    for name, (_, end) in spans.items():
        panels[0].annotate(
            name,
            (end, 0.88),
            xycoords=panels[0].get_xaxis_transform(),
            xytext=(4, 0),
            textcoords="offset points",
            color="#666666",
        )
    panels[-1].set(xlabel="Minutes", xlim=(0, minutes[-1]))
    rate = sum(sum(each["sessions"].values()) for each in steady) / steady[-1]["seconds"]
    picture.suptitle(
        f"{rate:,.0f} new sessions per second and mixed workloads: three nodes and the clients on "
        f"{report['machine']['cores']} cores",
        fontsize=10,
    )
    picture.savefig(path, metadata={"Date": None})


def _session_rates(samples: Sequence[Sample]) -> list[dict[str, float]]:
    durations = [end - start for start, end in pairwise([0.0, *(each["seconds"] for each in samples)])]
    return [
        {"offered": each.get("offered", nan) / seconds, "stored": each["sessions"]["ap"] / seconds}
        for each, seconds in zip(samples, durations, strict=True)
    ]


def draw_or_explain(report: Report, path: Path) -> str:
    """Draw the plot if matplotlib is installed, and return a sentence that states the outcome."""
    try:
        draw(report, path)
    except ModuleNotFoundError as error:
        return (
            f"the plot was not drawn ({error}); install matplotlib with pip install --group bench, "
            "and run python -m benchmarks.endurance_plot on the samples"
        )
    return f"the plot is in {path}"


def main() -> None:
    """Print the summary and write the plot."""
    parser = ArgumentParser(prog="python -m benchmarks.endurance_plot", description="Plot an endurance run.")
    parser.add_argument("result", type=Path, help="the file that python -m benchmarks.endurance wrote")
    parser.add_argument("--output", type=Path, default=Path("endurance.svg"), help="the picture (default: %(default)s)")
    arguments = parser.parse_args()
    try:
        report: Report = json.loads(arguments.result.read_text(encoding="utf-8"))
        print(summary(report))
    except (OSError, ValueError, LookupError, TypeError) as error:
        sys.exit(f"cannot read {arguments.result} ({error}); write it with python -m benchmarks.endurance")
    try:
        draw(report, arguments.output)
    except ModuleNotFoundError as error:
        sys.exit(f"the plot was not drawn ({error}); install matplotlib with pip install --group bench")


if __name__ == "__main__":
    main()
