"""A table of single calls and a set of concurrent programs give the same results as in the earlier releases."""

import json
from contextlib import closing
from functools import cache, partial
from pathlib import Path

import pytest

from tests.live.local_cluster import LocalCluster
from tests.live.old_code import extract, run_code_of, run_python_with
from tests.live.releases.reasons import REASONS, unexplained
from tests.tidy.tree import CHECKOUT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
CURRENT = "current"
WITHOUT_PROGRAMS = ("2453fcea",)
"""The concurrent programs are compared from version 0.8.0 on."""
SETTINGS = """
[keyspaces]
default = {}
bank = {mode = "cp"}
shop = {mode = "cp", placement = "tags", typed = true}
one = {mode = "cp", placement = "one"}
"""


@pytest.fixture(scope="module")
def source_of(tmp_path_factory):
    """A function that returns the directory with a version's source."""

    @cache
    def extracted(version):
        if version == CURRENT:
            return CHECKOUT
        extract(version, source := tmp_path_factory.mktemp("source") / version)
        return source

    return extracted


@pytest.fixture(scope="module")
def program_results(tmp_path_factory, source_of):
    """A function that runs the concurrent programs in a version's simulator."""

    @cache
    def run(version):
        output = tmp_path_factory.mktemp("programs") / "rows.json"
        run_python_with(source_of(version), Path(__file__).with_name("programs.py"), output)
        return json.loads(output.read_text())

    return run


@pytest.fixture(scope="module")
def results(tmp_path_factory, source_of):
    """A function that runs the table, or some of its sections, with one version's client on a version's new node."""

    @cache
    def run(client, node, *sections):
        with closing(LocalCluster(tmp_path_factory.mktemp("c"), partial(run_code_of, source_of(node)))) as cluster:
            cluster.up(1, SETTINGS)
            table = Path(__file__).with_name("table.py")
            return json.loads(run_python_with(source_of(client), table, cluster.addresses[0], *sections))

    return run


@pytest.mark.parametrize("release", REASONS)
def test_each_difference_from_a_release_has_a_reason(results, release):
    before = results(release, release)
    assert sum(not result.startswith("raises") for result in before.values()) > 1000
    assert unexplained(release, before, results(CURRENT, CURRENT)) == {}


def test_the_table_finds_the_breaks_of_version_0_8(results):
    broken = unexplained("2453fcea", results("2453fcea", "2453fcea"), results("7a5964f4", "7a5964f4"))
    assert broken.keys() >= {
        "model: outdated derived fields, alone",
        'plain.page(reverse=True, cursor="uu8HJAACcGxhaW4vYw")',
        "one: collection.page(reverse=None)",
    }


@pytest.mark.parametrize("release", [each for each in REASONS if each not in WITHOUT_PROGRAMS])
def test_each_difference_of_a_concurrent_program_has_a_reason(program_results, release):
    before = program_results(release)
    assert len(before) > 250
    assert unexplained(release, before, program_results(CURRENT)) == {}


def test_the_concurrent_programs_find_the_breaks_of_version_0_9(program_results):
    broken = unexplained("7a5964f4", program_results("7a5964f4"), program_results("6380b92f"))
    assert broken.keys() >= {
        "puts and gets of one key[distant nodes-cp], pipeline, no loss: seconds",
        "guarded transactions[near nodes], pipeline, no loss: order",
        "burst with retries and a late lost reply[distant nodes]: outcomes",
        "clients that share permits[near nodes]: outcomes",
        "cancelled waiters of an overloaded lock[distant nodes]: outcomes",
        "restart of the only owner[witness]: outcomes",
    }


@pytest.mark.parametrize("release", REASONS)
def test_watches_work_between_the_clients_and_nodes_of_two_versions(results, release):
    for mixed in (results(release, CURRENT, "watches"), results(CURRENT, release, "watches")):
        assert mixed
        assert mixed.items() <= results(release, release).items()
