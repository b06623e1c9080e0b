"""The summary of the endurance benchmark."""

from benchmarks.endurance_plot import Report, Sample, summary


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
