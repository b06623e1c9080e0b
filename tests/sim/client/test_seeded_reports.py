"""The reports of simulated tests, as users see them when they run pytest in their own directory."""

import re
import shlex
import shutil
from collections import defaultdict
from itertools import chain, zip_longest

import pytest

from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.tier("nightly")


pytest_plugins = ["pytester"]


@pytest.fixture
def run(pytester):
    pytester.makeini("[pytest]\nasyncio_default_fixture_loop_scope = function")
    return lambda *arguments: pytester.runpytest_subprocess("-q", "-p", "no:cacheprovider", *arguments)


def failures(result):
    """Return the timeline and the arguments of the printed command of each failed test."""
    found = re.findall(
        r"(?s)kvbus timeline -+\n(.*?)\n-+ kvbus_cluster -+\nrepeat with: pytest (.*?)\n", str(result.stdout)
    )
    return [(timeline, shlex.split(command)) for timeline, command in found]


def test_the_command_repeats_the_timeline_of_a_shared_cluster(pytester, run):
    pytester.makepyfile(
        """
        import asyncio, random, time
        from datetime import datetime
        from uuid import uuid4
        import pytest

        @pytest.fixture(scope="session")
        def shared(kvbus_cluster_factory):
            return kvbus_cluster_factory()

        @pytest.fixture
        def user():
            return f"{uuid4().hex[:8]} {time.time()} {time.monotonic()}"

        def test_without_a_cluster():
            random.random()

        def test_earlier(shared, user):
            shared.client().put(user, "v")

        def test_shared(user, shared):
            asyncio.run(asyncio.sleep(random.random()))
            assert not shared.client().put(user, str(datetime.now()))

        def test_own(user, kvbus_cluster):
            assert not kvbus_cluster.client().put(user, str(random.random()))

        def test_the_clocks_are_real_again():
            assert time.monotonic() <= time.clock_gettime(time.CLOCK_MONOTONIC) <= time.monotonic()
        """
    )
    result = run("--kvbus-seeds", "3")
    result.assert_outcomes(passed=3, failed=2)
    shared, own = failures(result)
    assert failures(run(*shared[1])) == [shared]
    assert failures(run(*own[1])) == [own]
    assert failures(run("-k", "test_own", "--kvbus-mode", "sim", "--kvbus-seed", "3", *own[1][-2:]))[0][0] == own[0]


def test_clocks_from_imports_and_earlier_tests_are_not_in_the_future_even_in_a_repeated_run(pytester, run):
    pytester.makeconftest(
        """
        from time import monotonic, time
        import pytest

        ISSUED_AT, READINGS = time(), [monotonic()]

        @pytest.fixture
        def check():
            def check():
                assert 0 <= time() - ISSUED_AT < 3600 and monotonic() >= READINGS[-1]
                READINGS.append(monotonic())
                return READINGS[-1] - READINGS[-2]
            return check
        """
    )
    pytester.makepyfile(
        """
        def test_it(check, kvbus_cluster):
            check()
            kvbus_cluster.kill("n1")
            kvbus_cluster.sleep(3000)
            assert round(check()) == 3000
        """
    )
    run("--kvbus-seeds", "1-3", "--kvbus-nodes", "1").assert_outcomes(passed=3)
    run("--kvbus-seeds", "1", "--kvbus-nodes", "1", "--kvbus-start", "1000000000/0").assert_outcomes(passed=1)


def test_ordinary_tests_can_pickle_and_freeze_the_replaced_functions(pytester, run):
    pytester.makepyfile(
        """
        import inspect, pickle
        from time import monotonic, sleep
        import freezegun

        def test_it():
            assert pickle.loads(pickle.dumps(sleep)) is sleep
            with freezegun.freeze_time():
                assert monotonic() == (sleep(0.01) or monotonic())

        def test_that_keeps_the_replacements(kvbus_cluster_factory):
            assert not inspect.isbuiltin(sleep)
        """
    )
    run().assert_outcomes(passed=2)
    run("-p", "freezegun").assert_outcomes(passed=2)


def test_a_suite_that_asks_for_no_cluster_has_the_real_functions_until_it_starts_one(pytester, run):
    pytester.makepyfile(
        """
        import inspect, time
        from time import monotonic

        def test_without_a_cluster():
            assert inspect.isbuiltin(time.sleep) and monotonic is time.monotonic

        def test_with_a_late_cluster(request):
            cluster = request.getfixturevalue("kvbus_cluster")
            before = monotonic()
            cluster.sleep(100)
            assert monotonic() - before > 99
        """
    )
    run("--kvbus-mode", "sim", "--kvbus-nodes", "1").assert_outcomes(passed=2)


def test_the_earlier_clocks_leave_the_randomness_alone(pytester, run):
    pytester.makepyfile(
        """
        import os, random, uuid
        import pytest

        @pytest.mark.parametrize("seeded", [
            pytest.param(False),
            pytest.param(False, marks=pytest.mark.kvbus(clocks="real", seed=1)),
            pytest.param(True, marks=pytest.mark.kvbus(seed=1)),
        ])
        def test_it(kvbus_cluster, seeded):
            assert (uuid.os is not os) == seeded
        """
    )
    run("--kvbus-mode", "sim", "--kvbus-nodes", "1", "--kvbus-clocks", "loop").assert_outcomes(passed=3)


def test_a_test_that_misses_seeds_fails_and_says_why(pytester, run):
    pytester.makepyfile(
        """
        import unittest
        import pytest

        @pytest.mark.usefixtures("kvbus_cluster")
        class TestShop(unittest.TestCase):
            def test_every_seed(self): ...

            @pytest.mark.kvbus(seed=1)
            def test_one_seed(self): ...

        def test_late_fixture(request):
            request.getfixturevalue("kvbus_cluster")
        """
    )
    result = run("--kvbus-seeds", "5-7", "--kvbus-nodes", "1")
    result.assert_outcomes(passed=1, failed=2)
    result.stdout.fnmatch_lines(["*ran only with seed 0. --kvbus-seeds cannot repeat*TestCase*"] * 2)


@pytest.mark.parametrize("workers", ["0", "1"])
def test_the_summary_counts_faults_during_calls_and_names_a_thread_that_missed_its_time(pytester, run, workers):
    pytester.makepyfile(
        """
        import time
        from contextlib import suppress
        import anyio.to_thread
        from apscheduler.schedulers.background import BackgroundScheduler
        from kvbus import ClientError

        def test_fault_before_the_call(kvbus_cluster):
            kvbus_cluster.hang("n3").end()
            kvbus_cluster.client().get("k")

        def test_call_under_a_fault(kvbus_cluster):
            with kvbus_cluster.hang("n3"):
                kvbus_cluster.client("n1").get("k")

        def test_fault_during_the_call(kvbus_cluster):
            kvbus_cluster.lose_next_reply()
            with suppress(ClientError):
                kvbus_cluster.client(deadline_ms=500).put("k", "v")

        def test_idle_pool(kvbus_cluster):
            anyio.run(anyio.to_thread.run_sync, print)
            time.sleep(0.1)
            kvbus_cluster.sleep(11)

        def test_scheduler(kvbus_cluster):
            scheduler = BackgroundScheduler()
            scheduler.add_job(print, "interval", seconds=10)
            scheduler.start()
            time.sleep(0.5)
            kvbus_cluster.sleep(11)
            scheduler.shutdown()
        """
    )
    result = run("--kvbus-mode", "sim", "-n", workers)
    result.assert_outcomes(passed=5)
    result.stdout.fnmatch_lines(["kvbus: 2 of 5 simulated runs had a fault*", "*did not wake APScheduler; use*"])


def test_options_read_as_before_and_pytest_stays_on_real_time(pytester, run):
    pytester.makeconftest(
        """
        def pytest_configure(config):
            assert config.getoption("--kvbus-mode") == "real"

        def pytest_runtest_logreport(report):
            assert report.duration < 500
        """
    )
    pytester.makepyfile(
        """
        import pytest

        @pytest.fixture(autouse=True, params=[1, 2])
        def seed(request, monkeypatch):
            monkeypatch.setattr(request.config.option, "kvbus_seed", request.param)
            return request.param

        @pytest.mark.kvbus(mode="sim", nodes=1)
        def test_seed(kvbus_cluster, seed):
            kvbus_cluster.world.kill("n1")
            kvbus_cluster.sleep(10**8)
            assert kvbus_cluster.seed == seed
        """
    )
    run("--timeout", "100", "--session-timeout", "100").assert_outcomes(passed=2)


def test_only_a_task_that_dies_unnoticed_produces_a_warning(pytester, run):
    pytester.makepyfile(
        """
        import asyncio
        import pytest

        async def fail(how):
            raise ValueError(how)

        @pytest.mark.asyncio
        @pytest.mark.parametrize("passes", [True, False])
        async def test_tasks(kvbus_cluster, passes):
            names = ("kept", "cancelled", "awaited", "gathered", "asked")
            kvbus_cluster.tasks = [asyncio.create_task(fail(name)) for name in names]
            _, cancelled, awaited, gathered, asked = kvbus_cluster.tasks
            await asyncio.gather(gathered, return_exceptions=True)
            await asyncio.sleep(1)
            with pytest.raises(ValueError):
                await awaited
            with pytest.raises(ValueError):
                await asyncio.create_task(fail("awaited at once"))
            asked.exception()
            cancelled.cancel()
            await asyncio.gather(cancelled, return_exceptions=True)
            assert passes
        """
    )
    result = run("--kvbus-mode", "sim")
    result.assert_outcomes(passed=1, failed=1, warnings=4)
    for prefix in ("RuntimeWarning:", "WARNING "):
        assert re.findall(f"{prefix} the task fail died with ValueError: (.*)", str(result.stdout)) == [
            "kept",
            "cancelled",
        ]


def test_another_plug_in_can_run_the_tests_without_the_protocol_hook(pytester, run):
    pytester.makeconftest(
        """
        from _pytest.runner import runtestprotocol

        def pytest_runtestloop(session):
            return all([runtestprotocol(item) for item in session.items])
        """
    )
    pytester.makepyfile("def test_it(kvbus_cluster):\n    kvbus_cluster.client().put('k', 'v')")
    run("--kvbus-mode", "sim").assert_outcomes(passed=1)


def test_time_machine_works_without_its_own_plugin(pytester):
    pytester.makepyfile("def test_it(kvbus_cluster):\n    kvbus_cluster.sleep(1)")
    pytester.runpytest_subprocess("--kvbus-mode", "sim", "-p", "no:time_machine").assert_outcomes(passed=1)


def test_a_missing_time_machine_is_reported_and_fails_no_test(pytester, run):
    pytester.makeconftest("import sys\nsys.modules['time_machine'] = None")
    pytester.makepyfile("import time\ndef test_it(kvbus_cluster):\n    assert time.monotonic() == kvbus_cluster.now()")
    result = run("--kvbus-mode", "sim", "-W", "error", "-p", "no:time_machine", "--kvbus-clocks", "virtual")
    result.assert_outcomes(passed=1)
    result.stdout.fnmatch_lines(["*did not follow virtual time; run pip install time-machine"])


@pytest.mark.parametrize(("version", "patches_monotonic"), [("2.12.0", False), ("2.13.0", True), ("2.19.0", True)])
def test_time_machine_patches_only_built_in_functions(pytester, run, version, patches_monotonic):
    """Old versions write into these functions as C structures, which crashes the process if they are other objects."""
    (pytester.mkdir(f"time_machine-{version}.dist-info") / "METADATA").write_text(f"Version: {version}")
    pytester.makepyfile(
        f"""
        import time
        from inspect import isbuiltin
        import _time_machine, freezegun, time_machine

        def checked(function):
            def call():
                assert isbuiltin(time.time)
                assert isbuiltin(time.monotonic) == isbuiltin(time.monotonic_ns) == {patches_monotonic}
                function()
            return call

        _time_machine.patch, _time_machine.unpatch = checked(_time_machine.patch), checked(_time_machine.unpatch)

        def test_unrelated():
            with time_machine.travel(0, tick=False):
                assert time.time() == 0

        def test_simulated(kvbus_cluster):
            with freezegun.freeze_time():
                pass
            before = time.time()
            kvbus_cluster.sleep(5)
            assert round(time.time() - before) == 5
        """
    )
    run("--kvbus-mode", "sim").assert_outcomes(passed=2)


@pytest.mark.parametrize("page", ["README.md", "docs/guides/testing.md"])
def test_the_first_test_of_a_page_fails_with_a_timeline_like_the_shown_one(pytester, run, page):
    """The seed and the times are not compared, because they change with every change of the protocols."""
    text = (CHECKOUT / page).read_text(encoding="utf-8")
    program, shown = re.search(r"(?s)```python\n([^`]*random_faults[^`]*)```.*?```console\n(.*?)```", text).groups()
    pytester.makepyfile(program)
    timelines = [timeline for timeline, _ in failures(run("--kvbus-seeds", "1-30"))]
    tags = set(re.findall("FAULT|UNKNOWN|DEGRADED", shown))
    assert len(tags) == 2
    assert any(all(tag in timeline for tag in tags) for timeline in timelines)


@pytest.fixture
def box_office(pytester):
    for name in ("box_office.py", "test_box_office.py"):
        shutil.copy(CHECKOUT / "examples" / name, pytester.path)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_fifty_seeds_find_each_bug_of_the_example_and_twenty_failures_repeat(box_office, run):
    found = failures(run("--kvbus-seeds", "1-50", "-k", "buggy", "--tb=short"))
    by_bug = defaultdict(list)
    for timeline, command in found:
        by_bug[command[0].partition("[")[0]].append((timeline, command))
    in_turns = [failure for failure in chain(*zip_longest(*by_bug.values())) if failure]
    assert len(by_bug) == 4
    assert len(in_turns) >= 20
    for timeline, command in in_turns[:20]:
        assert failures(run(*command)) == [(timeline, command)]


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_corrected_example_passes_two_hundred_seeds(box_office, run):
    run("--kvbus-seeds", "1-200", "-k", "corrected").assert_outcomes(passed=800)
