"""The version and disk use of each node in ``kvbus status``."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvbus.cli.cluster import keyspace
from kvbus.cli.status import survey
from kvbus.cli.status.command import _draw_nodes, status_report
from kvbus.cli.status.findings import _blocked_rebuilds, disk_warnings
from kvbus.cli.status.survey import NodeReport, Survey
from tests.unit.cli.invocation import kvbus
from tests.unit.cli.node_views import view

SIZES = {"engine_log_bytes": 200_000, "engine_table_bytes": 3_000_000, "disk_free_mib": 2}
SURVEY = Survey(
    "n1",
    {"cluster": "kv", "keyspaces": {}},
    {"epoch": 1, "owners": [], "moving": []},
    [view("n1"), view("n2"), view("n3")],
    {
        "n1": NodeReport({"version": "0.1.0"}, stats=SIZES),
        "n2": NodeReport({"node": "n2"}, stats={"answered_total": 0}),
        "n3": NodeReport(),
    },
)


def test_json_has_null_for_what_a_node_does_not_report():
    nodes = status_report(SURVEY)["nodes"]
    assert [(node["version"], node["disk_used_bytes"], node["disk_free_bytes"]) for node in nodes] == [
        ("0.1.0", 3_200_000, 2 << 20),
        (None, None, None),
        (None, None, None),
    ]


def test_the_table_shows_disk_use_and_version(capsys):
    _draw_nodes(SURVEY)
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert lines[2] == "node state disk version client"
    assert lines[4:] == ["n1 up 3.2 MB 0.1.0 h:1", "n2 up h:1", "n3 no answer h:1"]


@pytest.mark.parametrize(("free_mib", "read_only", "warns"), [(40, 0, False), (30, 0, True), (15, 1, False)])
def test_warning_comes_while_the_disk_still_has_room_above_its_reserve(free_mib, read_only, warns):
    stats = {
        "engine_table_bytes": (100 - free_mib) << 20,
        "engine_disk_reserve_bytes": 20 << 20,
        "disk_free_mib": free_mib,
        "engine_read_only": read_only,
    }
    warning = (
        "the disk of n1 is 88% full, and the node refuses new data after another 10 MiB; enlarge the disk, add a node "
        "or delete keys"
    )
    assert disk_warnings(SURVEY._replace(reports={"n1": NodeReport(stats=stats)})) == [warning] * warns


@pytest.mark.parametrize("learners", [0, 1])
def test_corrupt_peer_that_blocks_a_rebuild_may_be_emptied_only_after_the_cp_rebuild(learners):
    report = NodeReport(stats={"ap_rebuild_blocked_by_n1": 1, "cp_learners": learners})
    found = _blocked_rebuilds(SURVEY._replace(reports={**SURVEY.reports, "n3": report}))
    assert ["restart n1 with an empty data directory" in each.message for each in found] == [True] * (not learners)


def test_a_listing_waits_briefly_only_for_the_members_that_are_known_to_have_failed(monkeypatch):
    members = [view("n1"), view("n2", link="silent"), view("n3", link="down"), replace(view("n4"), is_hung=True)]
    connection = SimpleNamespace(
        hello={"node": "n1"}, topology={}, keyspaces={}, members=members, target=lambda node: node.name
    )
    deadlines = {}

    def query_node(name, deadline_ms):
        deadlines[name] = deadline_ms
        return NodeReport()

    monkeypatch.setattr(keyspace, "connected", lambda _: nullcontext(connection))
    monkeypatch.setattr(survey, "_query_node", query_node)
    kvbus("keyspace", "list")
    assert deadlines == {"n1": 5000, "n2": 5000, "n3": 1000, "n4": 1000}
