"""The reports of simulated tests, as users see them when they run pytest in their own directory."""

import re
import shlex
import shutil
from collections import defaultdict
from itertools import chain, zip_longest

import pytest

from tests.tidy.tree import CHECKOUT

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
            return uuid4().hex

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
            assert time.time() > 1_780_000_000 and "built-in" in repr(time.monotonic)
        """
    )
    result = run("--kvbus-seeds", "3")
    result.assert_outcomes(passed=3, failed=2)
    shared, own = failures(result)
    assert failures(run(*shared[1], *own[1][:1])) == [shared, own]
    assert failures(run("-k", "test_own", "--kvbus-mode", "sim", "--kvbus-seed", "3"))[0][0] == own[0]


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


def test_a_missing_time_machine_is_reported_and_fails_no_test(pytester, run):
    pytester.makeconftest("import sys\nsys.modules['time_machine'] = None")
    pytester.makepyfile("import time\ndef test_it(kvbus_cluster):\n    assert time.monotonic() == kvbus_cluster.now()")
    result = run("--kvbus-mode", "sim", "-W", "error", "-p", "no:time_machine")
    result.assert_outcomes(passed=1)
    result.stdout.fnmatch_lines(["*did not follow virtual time; run pip install time-machine"])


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
