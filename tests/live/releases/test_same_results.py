"""A table of single calls and a set of concurrent programs give the same results as in the previous release."""

import json
from contextlib import closing
from functools import cache, partial
from pathlib import Path

import pytest

from tests.live.local_cluster import LocalCluster
from tests.live.old_code import extract, run_code_of, run_python_with
from tests.live.releases.commits import PREVIOUS_RELEASE
from tests.live.releases.reasons import unexplained
from tests.tidy.tree import CHECKOUT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
CURRENT = "current"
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


def test_each_difference_from_the_previous_release_has_a_reason(results):
    before = results(PREVIOUS_RELEASE, PREVIOUS_RELEASE)
    assert sum(not result.startswith("raises") for result in before.values()) > 1000
    assert unexplained(before, results(CURRENT, CURRENT)) == {}


def test_each_difference_of_a_concurrent_program_has_a_reason(program_results):
    before = program_results(PREVIOUS_RELEASE)
    assert len(before) > 250
    assert unexplained(before, program_results(CURRENT)) == {}


def test_watches_work_between_the_clients_and_nodes_of_two_versions(results):
    for mixed in (results(PREVIOUS_RELEASE, CURRENT, "watches"), results(CURRENT, PREVIOUS_RELEASE, "watches")):
        assert mixed
        assert mixed.items() <= results(PREVIOUS_RELEASE, PREVIOUS_RELEASE).items()
