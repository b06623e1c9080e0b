"""The calculations of the benchmark report: percentiles, ratios, verdicts and rows."""

import json

import pytest

from benchmarks.harness.machine import CpuTime, least_disturbed
from benchmarks.harness.measurement import BenchmarkError, Sample, Scenario, SystemName
from benchmarks.harness.report import document, ratios, scenario_rows, target_row, target_rows
from benchmarks.harness.targets import TARGETS, Target, scenarios
from benchmarks.systems.etcd import version_warning

OURS, THEIRS = Scenario("kvbus", "put", 64), Scenario("etcd", "put", 64)
FASTER = Target(name="put / etcd put", ours=OURS, theirs=THEIRS, floor=2, goal=4)
SOONER = Target(name="p50 / etcd's", ours=OURS, theirs=THEIRS, floor=1.2, goal=0.8, figure="p50_us")


def samples(*speeds: float, errors: int = 0) -> list[Sample]:
    return [Sample(speed, p50_us=1e6 / speed if speed else 0.0, p99_us=1.0, errors=errors) for speed in speeds]


def test_percentiles_come_from_the_sorted_latencies() -> None:
    sample = Sample.of([float(number) for number in range(100, 0, -1)], seconds=2.0)
    assert (sample.ops_per_second, sample.p50_us, sample.p99_us) == (50.0, 51.0, 100.0)


def test_run_without_replies_reports_zeros() -> None:
    assert Sample.of([], seconds=2.0, errors=3, last_error="timeout") == Sample(0.0, 0.0, 0.0, 3, "timeout")


def test_load_generator_output_is_parsed() -> None:
    printed = {"ops_per_second": 5, "p50_us": 1.5, "p99_us": 2.5, "errors": 1, "last_error": "refused"}
    assert Sample.from_map(printed) == Sample(5, 1.5, 2.5, 1, "refused")


def test_a_missing_figure_is_named() -> None:
    with pytest.raises(BenchmarkError, match="no p99_us"):
        Sample.from_map({"ops_per_second": 5, "p50_us": 1.5, "errors": 0})


def test_a_ratio_is_taken_within_each_round_and_not_between_medians() -> None:
    # The machine slows down from round to round, which does not affect the ratios.
    results = {OURS: samples(300, 200, 100), THEIRS: samples(100, 50, 50)}
    assert ratios(FASTER, results) == [3.0, 4.0, 2.0]
    row = target_row(FASTER, results)
    assert row.ratio is not None
    assert (row.ratio.median, row.ratio.least, row.ratio.greatest) == (3.0, 2.0, 4.0)


def test_a_round_that_only_one_side_finished_does_not_count() -> None:
    assert ratios(FASTER, {OURS: samples(300, 200), THEIRS: samples(100)}) == [3.0]


@pytest.mark.parametrize(("ours", "verdict"), [(150, "missed"), (200, "met"), (399, "met"), (400, "goal met")])
def test_more_is_better_for_throughput(ours: float, verdict: str) -> None:
    assert target_row(FASTER, {OURS: samples(ours), THEIRS: samples(100)}).verdict == verdict


@pytest.mark.parametrize(("ours", "verdict"), [(80, "missed"), (100, "met"), (125, "goal met")])
def test_less_is_better_for_latency(ours: float, verdict: str) -> None:
    assert target_row(SOONER, {OURS: samples(ours), THEIRS: samples(100)}).verdict == verdict


def test_zero_latency_counts_as_not_measured() -> None:
    assert target_row(SOONER, {OURS: samples(0), THEIRS: samples(100)}).verdict == "not measured"


def test_zero_throughput_misses_the_bar() -> None:
    assert target_row(FASTER, {OURS: samples(0), THEIRS: samples(100)}).verdict == "missed"


def test_a_bar_without_its_peer_is_not_measured_and_not_passed() -> None:
    row = target_row(FASTER, {OURS: samples(300)})
    assert (row.ratio, row.verdict, row.passed) == (None, "not measured", False)


@pytest.mark.parametrize("broken", [OURS, THEIRS])
def test_failed_operations_on_either_side_void_a_bar(broken: Scenario) -> None:
    results = {OURS: samples(900, 900), THEIRS: samples(100, 100), broken: samples(500, 500, errors=1)}
    row = target_row(FASTER, results)
    assert (row.verdict, row.passed) == ("errors", False)


def test_scenario_row_has_medians_and_total_errors() -> None:
    [row] = scenario_rows({OURS: samples(100, 400, 200, errors=2), THEIRS: []})
    assert (row.ops_per_second.median, row.ops_per_second.least, row.ops_per_second.greatest) == (200, 100, 400)
    assert (row.p50_us, row.errors) == (5000.0, 6)


def test_every_bar_compares_scenarios_that_are_run() -> None:
    run = scenarios()
    assert [target.name for target in TARGETS if target.ours not in run or target.theirs not in (*run, None)] == []


def test_no_scenario_is_run_twice_in_a_round() -> None:
    assert len(scenarios()) == len(set(scenarios()))


def test_every_goal_is_at_least_as_strict_as_its_floor() -> None:
    assert [target.name for target in TARGETS if not target.passes(target.goal, target.floor)] == []


def test_the_report_is_json_and_keeps_every_round() -> None:
    results = {OURS: samples(300, 200), THEIRS: samples(100, 100)}
    found = json.loads(json.dumps(document({}, {}, results, target_rows([FASTER], results), {"redis": "absent"})))
    assert [sample["ops_per_second"] for sample in found["scenarios"][0]["rounds"]] == [300, 200]
    assert found["bars"][0]["ratio"] == {"median": 2.5, "least": 2.0, "greatest": 3.0}
    assert (found["bars"][0]["verdict"], found["skipped"]) == ("met", {"redis": "absent"})


class _Steals:
    """A fake system whose measurements have these percentages of CPU steal time.

    Each measurement is one operation per second faster than the previous one.
    """

    name: SystemName = "kvbus"

    def __init__(self, *percents: int) -> None:
        self._percents = list(percents)
        self.measured = 0
        self.stolen = 0

    def missing(self) -> str | None:
        return None

    def start(self) -> None:
        raise AssertionError

    def process_ids(self) -> list[int]:
        return []

    def measure(self, scenario: Scenario, seconds: float) -> Sample:
        self.stolen += self._percents[self.measured]
        self.measured += 1
        return samples(self.measured)[0]

    def cpu_time(self) -> CpuTime:
        return CpuTime(100 * self.measured, self.stolen)


@pytest.mark.parametrize(
    ("percents", "counts", "disturbed"),
    [((5,), 1, 0), ((6, 0), 2, 1), ((6, 20, 5), 3, 2), ((20, 6, 30), 2, 2)],
)
def test_measurement_with_high_cpu_steal_is_repeated(percents: tuple[int, ...], counts: int, disturbed: int) -> None:
    system = _Steals(*percents)
    sample, repeated = least_disturbed(lambda: system.measure(OURS, 1.0), cpu_time=system.cpu_time)
    assert (sample.ops_per_second, repeated) == (counts, disturbed)
    assert system.measured == len(percents)


def test_cpu_time_is_read_from_the_host() -> None:
    before = CpuTime.read()
    assert 0 <= before.stolen <= before.all
    assert before.stolen_percent_since(before) == 0.0


def test_only_an_etcd_before_3_5_gets_a_warning() -> None:
    assert "etcd 3.4.23 are not comparable" in version_warning("3.4.23")
    assert [version_warning(version) for version in ("3.5.0", "3.10.1-rc.0", None)] == [None] * 3


def test_absolute_target_counts_thousands() -> None:
    (target,) = [each for each in TARGETS if each.theirs is None]
    assert [target_row(target, {target.ours: [Sample(speed, 1, 1)]}).passed for speed in (4999, 5000)] == [False, True]
