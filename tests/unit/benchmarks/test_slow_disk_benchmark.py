"""The injection of fsync delays, the selection of slow-disk cases and the tables of the performance page."""

import subprocess
import sys
from contextlib import closing
from dataclasses import asdict

import pytest
from typer import BadParameter

from benchmarks.__main__ import Plan
from benchmarks.comparison.fsync_delay import FsyncDelay, unsupported
from benchmarks.harness.measurement import DiskResult, Sample, Scenario
from benchmarks.harness.report import document
from benchmarks.plot import closed_loop_rows, markdown, slow_disk_rows

TIMED_FSYNC = """
import os, sys, time
with open(sys.argv[1], "w") as file:
    begun = time.monotonic()
    os.fdatasync(file)
    print(time.monotonic() - begun)
"""


def test_a_child_is_delayed_but_not_stalled_by_another_directory(tmp_path):
    if reason := unsupported():
        pytest.skip(reason)
    command = [sys.executable, "-c", TIMED_FSYNC, str(tmp_path / "file")]
    with closing(FsyncDelay()) as delay:
        delay.seconds = 0.2
        delay.stall(tmp_path / "other", after=0, seconds=3600)
        assert float(delay.start(lambda: subprocess.check_output(command, timeout=30))) >= 0.2


def test_only_selects_slow_disk_cases_without_the_other_scenarios():
    plan = Plan.choose(["slow disks"], 1, 1.0)
    assert (len(plan.disk_cases), plan.scenarios) == (3, [])
    assert Plan.choose(["etcd put"], 1, 1.0).disk_cases == []


def test_only_can_be_repeated_and_rejects_each_unknown_text():
    plan = Plan.choose(["batches", "stalls"], 1, 1.0)
    assert len(plan.disk_cases) == 1
    assert {each.op for each in plan.scenarios if each.system == "etcd"} == {"put_many", "get_many"}
    with pytest.raises(BadParameter, match="'typo'"):
        Plan.choose(["batches", "typo"], 1, 1.0)


def test_a_row_shows_the_medians_next_to_those_of_etcd():
    results = {
        Scenario("kvbus CP", "put", 64, "bare DEALERs"): [Sample(rate, 1500, 9000) for rate in (1000, 2000, 9000)],
        Scenario("etcd", "put", 64): [Sample(700, 25_000, 90_000)],
    }
    rows = closed_loop_rows(document({}, {}, results, [], {}))
    table = markdown(("Client", "Operation", "In flight"), rows, ("ops_per_second", "p50_us"))
    assert table.splitlines()[2:] == ["| Plain sockets | put | 64 |  | 2,000 | 700 |  | 1.50 | 25.0 |"]


def test_failed_operations_are_reported_below_the_table():
    result = DiskResult("slow disks: one disk stalls", "etcd", Sample(1, 1, 1), Sample(1, 1, 1, errors=4))
    table = markdown(("Disks", "Operation"), slow_disk_rows({"slow_disks": [asdict(result)]}), ("p99_us",))
    assert table.endswith("etcd had 4 failed operations in this row: One disk stalls, put.\n")
