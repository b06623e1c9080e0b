"""The search, the summary and the checks of the endurance benchmark."""

import pytest

from benchmarks.endurance_checks import checks
from benchmarks.endurance_samples import Report, Sample, summary
from benchmarks.endurance_search import SEARCH_SECONDS, START_RATE, next_rate, sustainable_rate


def test_summary_compares_the_last_third_with_the_middle_third_and_ignores_a_restarting_node():
    samples = [
        Sample(
            seconds=5.0 * number,
            sessions={"ap": 10_000, "cp": 500},
            calls=100,
            failed=int(number == 4),
            disk_mib={"n1": disk, "n2": disk},
            memory_mib={"n1": 200.0} if number == 4 else {"n1": 200.0, "n2": 200.0},
            lag_seconds={"ap": number, "cp": 0},
            cpu_percent={"machine": 10.0 * number},
            p99_ms={"ap": 7.0},
        )
        for number, disk in enumerate([1.0, 2.0, 30.0, 50.0, 55.0, 65.0], 1)
    ]
    report = Report(machine={}, rate=2500, samples=samples, restarts=[(15, 17), (17, 21)], failures={"cp lock": 1})
    assert summary(report).splitlines()[:7] == [
        "new sessions per second: 2,000 AP (target 2,500) and 100 CP",
        "failed calls: 1 of 600",
        "  1 cp lock",
        "rolling restart: 6 s",
        "mean disk per node: 40 MiB in the middle third, 60 MiB in the last third, ratio 1.50",
        "mean memory per node: 200 MiB in the middle third, 200 MiB in the last third, ratio 1.00",
        "AP: highest collection lag 6 s, median of the samples' p99 7 ms",
    ]
    assert summary(report).endswith("mean CPU usage of the machine in the last third: 55 %")


def sample_at(seconds, rate, lag=30.0, p99=50.0):
    return Sample(
        seconds=seconds,
        sessions={"ap": round(5 * rate), "cp": round(rate)},
        offered=round(5 * rate),
        calls=1000,
        failed=0,
        refused=0,
        disk_mib={"n1": 100.0},
        memory_mib={"n1": 200.0},
        lag_seconds={"ap": lag, "cp": 0},
        cpu_percent={"machine": 70.0},
        p99_ms={"ap": p99, "cp": p99},
    )


@pytest.mark.parametrize("capacity", [500, 3000, 10_000])
def test_search_includes_the_cost_of_the_collection_that_follows_later(capacity):
    rates, samples, collected = [0.0] * 9 + [START_RATE], [], []
    for seconds in range(5, int(SEARCH_SECONDS) + 1, 5):
        # Storing and collecting a session cost the same, and the collection gets the time that the writes leave.
        due, possible = 5 * sum(rates[:-9]), max(collected, default=0) + 5 * max(0, 2 * capacity - rates[-1])
        samples.append(sample_at(seconds, rates[-1], p99=900 if due > possible or rates[-1] > 2 * capacity else 50))
        collected.append(min(due, possible))
        rates.append(next_rate(rates[-1], samples, collected))
    assert 0.8 * capacity < sustainable_rate(samples, collected) < 1.05 * capacity


def test_sessions_that_only_lengthen_the_backlog_are_not_sustainable():
    times = range(5, 301, 5)
    assert sustainable_rate([sample_at(each, 3000) for each in times], [2000 * each for each in times]) == 2000


def test_old_backlog_does_not_push_the_rate_far_below_that_of_the_collection():
    times = range(5, 301, 5)
    samples, collected = [sample_at(each, 2850, lag=120) for each in times], [3000 * each for each in times]
    assert next_rate(2850, samples, collected) == 2850


@pytest.mark.parametrize(
    ("start", "end", "change", "failure"),
    [
        (905, 1020, {"failed": 500, "refused": 495}, None),
        (905, 1020, {"failed": 500, "refused": 480}, "480 failed otherwise"),
        (905, 1020, {"offered": 10_000}, "spike: 2,000 of 3,000"),
        (450, 450, {"failed": 1, "refused": 1}, "steady load: 1 of"),
        (605, 900, {"disk_mib": {"n1": 130.0}}, "disk usage"),
        (605, 900, {"memory_mib": {"n1": 260.0}}, "memory"),
        (605, 900, {"lag_seconds": {"ap": 40, "cp": 0}}, "mean AP lag"),
        (905, 1140, {"p99_ms": {"ap": 50, "cp": 101}}, "CP p99"),
        (905, 1200, {"p99_ms": {"cp": 50}}, "AP p99"),
        (905, 1200, {"lag_seconds": {"ap": 40, "cp": 0}}, "highest AP lag"),
        (1100, 1100, {"failed": 1, "refused": 1}, "recovery: 1 of"),
    ],
)
def test_each_check_detects_its_fault(start, end, change, failure):
    samples = [sample_at(seconds, 3000 if 900 < seconds <= 1020 else 700) for seconds in range(5, 1201, 5)]
    samples = [each | change if start <= each["seconds"] <= end else each for each in samples]
    spike = {"rate": 3000, "start": 900, "end": 1020}
    report = Report(machine={}, rate=700, samples=samples, restarts=[], failures={}, spike=spike)
    assert [failure in check.text for check in checks(report) if not check.passed] == [True] * bool(failure)
