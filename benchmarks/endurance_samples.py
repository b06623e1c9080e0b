"""The samples of the endurance benchmark, and their summary."""

from collections.abc import Mapping, Sequence
from math import nan
from statistics import fmean, median
from typing import Literal, NotRequired, TypedDict

Series = Literal["disk_mib", "memory_mib", "lag_seconds", "cpu_percent", "p99_ms"]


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
