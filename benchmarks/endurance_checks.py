"""The conditions that a run of the endurance benchmark must meet."""

from collections.abc import Iterator, Sequence
from math import nan
from statistics import fmean, median
from typing import NamedTuple

from benchmarks.endurance_samples import Report, Sample, Series, Spike, mean_of, steady_samples, thirds

_MODES = ("ap", "cp")
LEVEL_MINUTES = 15
"""In a shorter run, the caches and the tables are still filling during the middle third."""
_MAX_GROWTH = 1.2
_LAG_STEP_SECONDS = 5.0
"""The resolution of the AP lag, which a periodic job updates."""
_DRAIN_SECONDS = 60.0
"""The time after the spike in which the latency must recover. Calls that fail in it count towards the spike."""
_MIN_OFFERED = 0.95


class Check(NamedTuple):
    """A condition, with a description that contains the measured values."""

    passed: bool
    text: str


def checks(report: Report) -> Iterator[Check]:
    """Yield the checks of the steady load, followed by those of the spike if the run had one."""
    steady = steady_samples(report)
    yield _offered("steady load", steady, steady[-1]["seconds"], report["rate"])
    yield _no_failure("steady load", steady)
    if round(steady[-1]["seconds"] / 60) >= LEVEL_MINUTES:
        yield from _level(steady)
    if spike := report.get("spike"):
        yield from _spike(report, spike)
        yield from backlog_checks(report)


def backlog_checks(report: Report) -> Iterator[Check]:
    """Compare the highest lag of the last minute with that of the last third of the steady load."""
    end = report["samples"][-1]["seconds"]
    parts = thirds(steady_samples(report))[1], _between(report, end - 60, end)
    for mode in _MODES:
        before, after = (max(_values(part, "lag_seconds", mode)) for part in parts)
        yield Check(
            after <= before + _LAG_STEP_SECONDS,
            f"recovery: the highest {mode.upper()} lag is {after:.0f} s in the last minute, and was {before:.0f} s",
        )


def _level(steady: Sequence[Sample]) -> Iterator[Check]:
    resources: dict[str, Series] = {"disk usage": "disk_mib", "memory": "memory_mib"}
    for name, series in resources.items():
        middle, last = (mean_of(part, series) for part in thirds(steady))
        text = f"steady load: {name} changes by a factor of {last / middle:.2f} (bound: {_MAX_GROWTH})"
        yield Check(last <= _MAX_GROWTH * middle, text)
    for mode in _MODES:
        middle, last = (fmean(_values(part, "lag_seconds", mode)) for part in thirds(steady))
        bound = max(_MAX_GROWTH * middle, middle + _LAG_STEP_SECONDS)
        text = f"steady load: the mean {mode.upper()} lag goes from {middle:.0f} to {last:.0f} s (bound: {bound:.0f} s)"
        yield Check(last <= bound, text)


def _spike(report: Report, spike: Spike) -> Iterator[Check]:
    start, end = spike["start"], spike["end"]
    during, drained_at = _between(report, start, end), end + _DRAIN_SECONDS
    yield _offered("spike", during, end - start, spike["rate"])
    affected, calls = _between(report, start, drained_at), sum(each["calls"] for each in during)
    refused = sum(each.get("refused", 0) for each in affected)
    others = sum(each["failed"] for each in affected) - refused
    text = f"spike: of {calls:,} calls, {refused:,} were refused and {others:,} failed otherwise (bound: 1 %)"
    yield Check(others <= calls / 100, text)
    lost = sum(count for cause, count in report["failures"].items() if cause.endswith("LostSession"))
    yield Check(not lost, f"whole run: {lost:,} reads missed a session that a quorum had stored")
    yield _no_failure("recovery", _between(report, drained_at, report["samples"][-1]["seconds"]))
    parts = thirds(steady_samples(report))[1], _between(report, drained_at, drained_at + 60)
    for mode in _MODES:
        before, after = (median(_values(part, "p99_ms", mode)) for part in parts)
        yield Check(
            after <= 2 * before,
            f"recovery: the {mode.upper()} p99 is {after:.0f} ms after a minute, and was {before:.0f} ms (bound: 2x)",
        )


def _offered(phase: str, samples: Sequence[Sample], seconds: float, target: int) -> Check:
    offered = sum(each.get("offered", 0) for each in samples) / seconds
    stored = sum(each["sessions"]["ap"] for each in samples) / seconds
    text = f"{phase}: {offered:,.0f} of {target:,} AP sessions per second were offered, and {stored:,.0f} were stored"
    return Check(offered >= _MIN_OFFERED * target, text)


def _no_failure(phase: str, samples: Sequence[Sample]) -> Check:
    failed, calls = sum(each["failed"] for each in samples), sum(each["calls"] for each in samples)
    return Check(calls > 0 and not failed, f"{phase}: {failed:,} of {calls:,} calls failed")


def _between(report: Report, start: float, end: float) -> list[Sample]:
    return [each for each in report["samples"] if start < each["seconds"] <= end]


def _values(samples: Sequence[Sample], series: Series, mode: str) -> list[float]:
    """Return a mode's values. If there are none, return NaN, which fails every check."""
    return [each[series][mode] for each in samples if mode in each[series]] or [nan]
