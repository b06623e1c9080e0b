"""One table of calls, models and command lines gives the same results as in the earlier releases."""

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
SETTINGS = """
[keyspaces]
default = {}
bank = {mode = "cp"}
shop = {mode = "cp", placement = "tags", typed = true}
one = {mode = "cp", placement = "one"}
"""


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """A function that runs the table, or some of its sections, with one version's client on a version's new node."""

    @cache
    def source_of(version):
        if version == CURRENT:
            return CHECKOUT
        extract(version, source := tmp_path_factory.mktemp("source") / version)
        return source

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
        "model: outdated total, alone",
        'plain.page(reverse=True, cursor="uu8HJAACcGxhaW4vYw")',
        "one: collection.page(reverse=None)",
    }


@pytest.mark.parametrize("release", REASONS)
def test_watches_work_between_the_clients_and_nodes_of_two_versions(results, release):
    for mixed in (results(release, CURRENT, "watches"), results(CURRENT, release, "watches")):
        assert mixed
        assert mixed.items() <= results(release, release).items()
