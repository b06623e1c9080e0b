"""Pure functions that turn samples into ratios, medians and verdicts."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import median
from typing import Literal

from benchmarks.harness.measurement import Sample, Scenario
from benchmarks.harness.targets import Bounds, Target

Verdict = Literal["goal met", "met", "missed", "errors", "not measured"]
Results = Mapping[Scenario, Sequence[Sample]]
"""The samples of each scenario, one per round, in round order."""


@dataclass(frozen=True, slots=True)
class Spread:
    """The median, minimum and maximum of a value over all rounds."""

    median: float
    least: float
    greatest: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        """Summarize a non-empty sequence of values."""
        return cls(median(values), min(values), max(values))


@dataclass(frozen=True, slots=True)
class TargetRow:
    """The result for one performance target. ``ratio`` is None if it was not measured."""

    target: Bounds
    ratio: Spread | None
    verdict: Verdict

    @property
    def passed(self) -> bool:
        """Whether the floor is met."""
        return self.verdict in ("met", "goal met")


@dataclass(frozen=True, slots=True)
class ScenarioRow:
    """A scenario's medians over its rounds, and the sum of its errors."""

    scenario: Scenario
    ops_per_second: Spread
    p50_us: float
    p99_us: float
    errors: int
    last_error: str


def ratios(target: Target, results: Results) -> list[float]:
    """Return ours / theirs for each round in which both were measured. A latency of 0 counts as not measured."""
    ours = [getattr(sample, target.figure) for sample in results.get(target.ours, ())]
    if target.theirs is None:
        return [figure / 1000 for figure in ours]
    theirs = [getattr(sample, target.figure) for sample in results.get(target.theirs, ())]
    pairs = zip(ours, theirs, strict=False)
    return [
        numerator / denominator
        for numerator, denominator in pairs
        if denominator and (numerator or not target.lower_is_better)
    ]


def target_row(target: Target, results: Results) -> TargetRow:
    """Evaluate one performance target against the ratios of its rounds."""
    errors = any(
        sample.errors for scenario in filter(None, (target.ours, target.theirs)) for sample in results.get(scenario, ())
    )
    return evaluate(target, ratios(target, results), errors=errors)


def evaluate(target: Bounds, round_ratios: Sequence[float], *, errors: bool) -> TargetRow:
    """Evaluate a target against the median of ``round_ratios``. A run with failed operations never passes."""
    if not round_ratios:
        return TargetRow(target, None, "not measured")
    ratio = Spread.of(round_ratios)
    if errors:
        return TargetRow(target, ratio, "errors")
    if target.passes(ratio.median, target.goal):
        return TargetRow(target, ratio, "goal met")
    return TargetRow(target, ratio, "met" if target.passes(ratio.median, target.floor) else "missed")


def target_rows(targets: Iterable[Target], results: Results) -> list[TargetRow]:
    """Evaluate all performance targets, in order."""
    return [target_row(target, results) for target in targets]


def scenario_rows(results: Results) -> list[ScenarioRow]:
    """Summarize each scenario that was measured."""
    return [
        ScenarioRow(
            scenario,
            Spread.of([sample.ops_per_second for sample in samples]),
            median(sample.p50_us for sample in samples),
            median(sample.p99_us for sample in samples),
            sum(sample.errors for sample in samples),
            next((sample.last_error for sample in reversed(samples) if sample.last_error), ""),
        )
        for scenario, samples in results.items()
        if samples
    ]


def document(
    machine: Mapping[str, object],
    settings: Mapping[str, object],
    results: Results,
    rows: Sequence[TargetRow],
    skipped: Mapping[str, str],
) -> dict[str, object]:
    """Return the whole report for JSON output. ``skipped`` maps each skipped system to the reason."""
    return {
        "machine": dict(machine),
        "settings": dict(settings),
        "scenarios": [
            {**asdict(scenario), "rounds": [asdict(sample) for sample in samples]}
            for scenario, samples in results.items()
        ],
        "bars": targets_document(rows),
        "skipped": dict(skipped),
    }


def targets_document(rows: Sequence[TargetRow]) -> list[dict[str, object]]:
    """Return the results of the performance targets for JSON output."""
    return [
        {
            "name": row.target.name,
            "figure": row.target.figure,
            "ratio": None if row.ratio is None else asdict(row.ratio),
            "floor": row.target.floor,
            "goal": row.target.goal,
            "verdict": row.verdict,
        }
        for row in rows
    ]
