"""The pytest plugin as users run it: in their own directory, in real and simulated mode, and in the docs' examples."""

import re
import shlex
from pathlib import Path

import pytest

from tests.tidy.tree import CHECKOUT

pytest_plugins = ["pytester"]

NOT_CONVERGED = """
def test_replicas_become_equal(kvbus_cluster):
    with kvbus_cluster.partition("n1 | n2,n3"):
        kvbus_cluster.sleep(3)
        kvbus_cluster.client("n1").put(b"cart", b"beer")
        kvbus_cluster.wait_converged(timeout_s=3)
"""
NODES = """
import pytest
from kvbus.errors import ClientError, ConfigError


def test_a_node_is_killed_started_stopped_and_restarted(kvbus_cluster):
    client = kvbus_cluster.client("n2")
    client.put(b"k", b"v", cl="all")
    kvbus_cluster.kill("n1")
    assert not kvbus_cluster.is_up("n1")
    assert client.get(b"k").value == b"v"
    kvbus_cluster.start("n1")
    kvbus_cluster.wait_converged()
    assert kvbus_cluster.client("n1").get(b"k").value == b"v"
    kvbus_cluster.restart("n3")
    assert kvbus_cluster.client("n3").get(b"k").value == b"v"


def test_link_flaps_until_the_fault_ends(kvbus_cluster):
    client = kvbus_cluster.client("n1")
    with kvbus_cluster.flap("n1 | n2,n3", down_s=3, up_s=4):
        seen, end = [], kvbus_cluster.now() + 30
        while seen != [True, False, True] and kvbus_cluster.now() < end:
            is_degraded = client.put(b"k", b"v").degraded
            seen += [is_degraded] * (seen[-1:] != [is_degraded])
            kvbus_cluster.sleep(0.2)
    assert seen == [True, False, True]
    kvbus_cluster.wait_linked()
    kvbus_cluster.sleep(5)
    assert not client.put(b"k", b"v").degraded
    with pytest.raises(ConfigError, match="down_s"):
        kvbus_cluster.flap("n1", down_s=0)


def test_trouble_is_in_force_until_its_end(kvbus_cluster):
    client = kvbus_cluster.client("n2")
    with kvbus_cluster.pause("n1"):
        kvbus_cluster.sleep(3)
        with pytest.raises(ClientError):
            client.put(b"k", b"v", w=3, deadline_ms=1000)
    kvbus_cluster.wait_linked()
    assert not client.put(b"k", b"v", w=3).degraded
    outer = kvbus_cluster.partition("n1 | n2,n3")
    with kvbus_cluster.one_way("n2", "n3"):
        pass
    kvbus_cluster.sleep(3)
    assert kvbus_cluster.client("n1").put(b"k", b"v").degraded
    assert not client.put(b"l", b"v").degraded
    outer.end()
    kvbus_cluster.wait_linked()
    with pytest.raises(ConfigError, match="n9"):
        kvbus_cluster.partition("n9 | n1")
"""

MEMBERS = """
import pytest
from kvbus.errors import BadRequest


def test_data_stay_while_members_come_and_go(kvbus_cluster):
    client = kvbus_cluster.client()
    for number in range(30):
        client.put(b"%d" % number, b"v")
    with pytest.raises(BadRequest, match="add a node first"):
        kvbus_cluster.leave("n1")
    assert kvbus_cluster.add() == "n4"
    kvbus_cluster.leave("n1")
    assert kvbus_cluster.names == ["n2", "n3", "n4"]
    kvbus_cluster.wait_converged()
    assert [client.get(b"%d" % number).value for number in range(30)] == [b"v"] * 30
    with kvbus_cluster.partition("n4"):
        kvbus_cluster.sleep(3)
        assert kvbus_cluster.client("n4").put(b"k", b"v").degraded
"""


def run(pytester: pytest.Pytester, text: str, *arguments: str) -> pytest.RunResult:
    pytester.makepyfile(text)
    pytester.makeini("[pytest]\nasyncio_default_fixture_loop_scope = function")
    return pytester.runpytest_subprocess("-q", "-W", "error", "-p", "no:cacheprovider", *arguments)


@pytest.mark.parametrize("mode", ["real", "sim"])
def test_convergence_timeout_names_the_cause(pytester: pytest.Pytester, mode: str) -> None:
    result = run(pytester, NOT_CONVERGED, "--kvbus-mode", mode)
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*NotConverged: after 3 *: n1 has no link to n2, n3*"])


@pytest.mark.parametrize("mode", ["real", "sim"])
def test_nodes_can_be_killed_paused_stopped_and_partitioned(pytester: pytest.Pytester, mode: str) -> None:
    run(pytester, NODES, "--kvbus-mode", mode).assert_outcomes(passed=3)


@pytest.mark.parametrize("mode", [pytest.param("real", marks=pytest.mark.long), "sim"])
def test_nodes_join_and_leave(pytester: pytest.Pytester, mode: str) -> None:
    run(pytester, MEMBERS, "--kvbus-mode", mode).assert_outcomes(passed=1)


RANDOM_FAULTS = """
from contextlib import suppress

import pytest
from kvbus import ClientError, ConfigError

pytestmark = pytest.mark.kvbus(keyspaces={"bank": "cp"})


def test_the_cluster_recovers_from_each_kind(kvbus_cluster):
    client = kvbus_cluster.client("n1", deadline_ms=20_000)
    for number, kind in enumerate(["partition", "hang", "kill", "delay"], 1):
        with kvbus_cluster.random_faults(kind):
            assert all(map(kvbus_cluster.is_up, kvbus_cluster.names)) == (kind != "kill")
            kvbus_cluster.sleep(2)
            with suppress(ClientError):
                client.put("k", "v", deadline_ms=500)
        assert not client.put("k", "v", w=3).degraded
        assert client.incr("counter", keyspace="bank") == number
    with pytest.raises(ConfigError, match="cannot lose a reply"):
        kvbus_cluster.lose_next_reply()
    with pytest.warns(RuntimeWarning, match="omits 'lost_reply'"), kvbus_cluster.random_faults():
        pass
"""


def test_real_cluster_has_random_faults_except_for_lost_replies(pytester: pytest.Pytester) -> None:
    run(pytester, RANDOM_FAULTS, "--kvbus-mode", "real").assert_outcomes(passed=1)


def test_seed_determines_a_simulated_test(pytester: pytest.Pytester) -> None:
    text = """
        from pathlib import Path

        def test_times(kvbus_cluster):
            client = kvbus_cluster.client()
            for number in range(20):
                client.put(b"k%d" % number, b"v")
            Path("time").write_text(repr(kvbus_cluster.now()))
    """
    found: list[str] = []
    for seed in ("1", "1", "2"):
        run(pytester, text, "--kvbus-mode", "sim", "--kvbus-seed", seed).assert_outcomes(passed=1)
        found.append(Path(pytester.path, "time").read_text())
    assert found[0] == found[1] != found[2]


@pytest.mark.parametrize("mode", ["real", "sim"])
def test_marker_configures_nodes_and_keyspaces(pytester: pytest.Pytester, mode: str) -> None:
    is_real = mode == "real"
    text = f"""
        import asyncio

        import pytest

        async def written(cluster):
            async with cluster.async_client() as client:
                await client.put(b"k", b"v")

        KEYSPACES = {{"carts": {{"mode": "ap", "w": 1}}, "plain": "ap"}}

        @pytest.mark.kvbus(nodes=2, mode={mode!r}, keyspaces=KEYSPACES, secure={is_real})
        def test_keyspaces(kvbus_cluster):
            if {is_real}:
                assert kvbus_cluster.key.endswith("admin.key")
                asyncio.run(written(kvbus_cluster))
            hello = kvbus_cluster.client("n2", keyspace="carts").hello()
            assert kvbus_cluster.names == ["n1", "n2"]
            assert sorted(hello["keyspaces"]) == ["carts", "default", "plain"]
            assert hello["keyspaces"]["carts"]["w"] == 1
    """
    run(pytester, text).assert_outcomes(passed=1)


@pytest.mark.parametrize("mode", ["real", "sim"])
def test_single_node_cluster_converges(pytester: pytest.Pytester, mode: str) -> None:
    text = """
        def test_it(kvbus_cluster):
            kvbus_cluster.client().put(b"k", b"v")
            kvbus_cluster.wait_converged()
    """
    run(pytester, text, "--kvbus-mode", mode, "--kvbus-nodes", "1").assert_outcomes(passed=1)


WRONG_MARKERS = {
    "nods=3": "does not accept 'nods'",
    "mode='fake'": "choose one of real, sim",
    "nodes=0": "at least one node",
    "mode='sim', secure=True": "no connections to encrypt",
    "mode='sim', keyspaces={'k': {'mode': 'ap', 'r': 'two'}}": "keyspaces*k*r: *local_quorum",
    "mode='sim', keyspaces={'k': 3}": "keyspaces*k*mode's name",
}


def test_wrong_markers_are_refused_and_named(pytester: pytest.Pytester) -> None:
    tests = [
        f"@pytest.mark.kvbus({marker})\ndef test_{number}(kvbus_cluster): pass\n"
        for number, marker in enumerate(WRONG_MARKERS)
    ]
    result = run(pytester, "import pytest\n" + "\n".join(tests))
    result.assert_outcomes(errors=len(WRONG_MARKERS))
    for said in WRONG_MARKERS.values():
        result.stdout.fnmatch_lines([f"*{said}*"])


def test_simulated_cluster_reports_that_it_has_no_sockets(pytester: pytest.Pytester) -> None:
    text = "def test_it(kvbus_cluster):\n    kvbus_cluster.addresses\n"
    run(pytester, text, "--kvbus-mode", "sim").stdout.fnmatch_lines(["*has no sockets*--kvbus-mode real*"])


def test_documented_examples_pass_in_real_and_simulated_mode(pytester: pytest.Pytester) -> None:
    examples = [
        example
        for example in re.findall(
            r"```python\n(.*?)```", (CHECKOUT / "docs/guides/testing.md").read_text(encoding="utf-8"), re.DOTALL
        )
        if "def test_" in example
    ]
    # The first example finds a bug, and tests/sim/client/test_seeded_reports.py runs it.
    del examples[0]
    assert examples
    for number, example in enumerate(examples):
        pytester.makepyfile(**{f"test_page_{number}": example})
    for mode in ("real", "sim"):
        result = pytester.runpytest_subprocess("-q", "-p", "no:cacheprovider", "--kvbus-mode", mode)
        assert result.ret == 0


def test_seeds_repeat_simulated_tests_and_a_failure_prints_its_command(pytester):
    text = """
        import pytest

        @pytest.fixture(scope="session")
        def shared(kvbus_cluster_factory):
            return kvbus_cluster_factory()

        def test_own(kvbus_cluster):
            assert kvbus_cluster.seed != 2

        def test_shared(shared):
            assert shared.seed != 7

        @pytest.mark.kvbus(seed=9)
        def test_fixed(kvbus_cluster):
            assert kvbus_cluster.seed == 9

        def test_without_a_cluster():
            pass
    """
    result = run(pytester, text, "--kvbus-seeds", "1-2,7")
    result.assert_outcomes(passed=6, failed=2)
    own, shared = re.findall("repeat with: pytest (.*)", result.stdout.str())
    for command in (own, shared):
        run(pytester, text, *shlex.split(command)).assert_outcomes(failed=1)
    run(pytester, text, "--kvbus-seeds", "5-1").stderr.fnmatch_lines(["*'5-1' is not a seed or an ascending range*"])


@pytest.mark.parametrize(
    ("mark", "fixture"),
    [("anyio", "pytest.fixture"), ("asyncio(loop_scope='session')", "partial(fixture, loop_scope='session')")],
)
def test_shared_loop_survives_stalled_tests_and_returns_to_real_time(pytester, mark, fixture):
    text = f"""
        import asyncio, time
        from functools import partial
        import pytest
        from pytest_asyncio import fixture

        pytestmark = pytest.mark.{mark}

        @pytest.fixture(scope="session")
        def anyio_backend():
            return "asyncio"

        @pytest.fixture(scope="session")
        def shared(kvbus_cluster_factory):
            return kvbus_cluster_factory()

        @{fixture}(scope="session")
        async def client(shared):
            async with shared.async_client() as opened:
                await opened.put("k", "v")
                yield opened
                await opened.delete("k")

        async def test_stalls(client):
            await asyncio.Event().wait()

        async def test_continues(client):
            assert (await client.get("k")).value == b"v"

        async def test_has_its_own_cluster(kvbus_cluster):
            await kvbus_cluster.async_client().ping()

        async def test_has_no_cluster():
            assert asyncio.get_running_loop().time() == pytest.approx(time.monotonic(), abs=1)

        async def test_continues_again(client):
            await client.ping()
    """
    result = run(pytester, text, "--kvbus-mode", "sim")
    result.assert_outcomes(passed=4, failed=1)
    result.stdout.fnmatch_lines(["*SimulationStalled: the test is deadlocked*", "*a task waits in test_stalls at*"])
