"""Findings combined from all members' reports: down nodes, unavailable keys and missing replicas."""

from collections.abc import Mapping
from dataclasses import replace

import pytest

from kvbus.cli.connection import NodeView, node_views
from kvbus.cli.status.findings import findings, replica_set
from kvbus.cli.status.guarantees import read_guarantee
from kvbus.cli.status.survey import NodeReport, Survey, combine_reports, lost_links, majority_view, skewed_clocks
from kvbus.core.backup.advice import SALVAGE_ADVICE
from tests.unit.cli.node_views import view

NAMES = ("n1", "n2", "n3")
AP = {"mode": "ap", "n": 3, "r": 2, "w": 2, "availability": "always"}


def account(
    name: str,
    linked: tuple[str, ...] = NAMES,
    leaders: tuple[int | None, ...] = (0, 1),
    stats: Mapping[str, int] | None = None,
) -> NodeReport:
    common = {"node_id": None, "dc": "dc1", "rack": "r1", "weight": 1.0, "client": "tcp://h:1", "witnesses": []}
    nodes = [{"name": each, **common} for each in NAMES]
    topology = {
        "epoch": 1,
        "nodes": [
            each | {"status": "up" if each["name"] in linked else "down", "gossip_status": "up"} for each in nodes
        ],
        "owners": [[0, 1, 2], [2, 1, 0]],
        "leaders": leaders,
        "moving": [],
    }
    return NodeReport({"node": name}, topology, stats or {"answered_total": 0}, node_views(topology, "tcp://h:1"))


def findings_for(
    keyspaces: Mapping[str, Mapping[str, object]], members: list[NodeView], *accounts: NodeReport
) -> list[str]:
    """Return the messages of the findings. Members without an account count as not responding."""
    given = {str(each.hello["node"]): each for each in accounts}
    all_accounts = {name: given.get(name, NodeReport()) for name in NAMES}
    found = Survey("n1", {"keyspaces": keyspaces}, accounts[0].topology, members, all_accounts)
    return [each.message for each in findings(found)]


def test_member_state_is_the_majority_view() -> None:
    lone = [view("n1"), view("n2", "suspect", ("n1",)), view("n3", "suspect", ("n1",))]
    others = [view("n1", "down", ("n2", "n3")), view("n2"), view("n3")]
    for views in ([lone, others, others], [others, lone, others], [others, others, lone]):
        assert majority_view(lone, views) == others


def test_both_sides_of_a_network_partition_are_up_with_lost_links() -> None:
    east = [view("n1"), view("n2", "down", link="down"), view("n3", "down")]
    west = [view("n1", "down", link="down"), view("n2"), view("n3", "down")]
    assert [node.status for node in majority_view(east, [east, west])] == ["up", "up", "down"]
    assert lost_links({"n1": east, "n2": west}) == {"n1": ["n2"]}


def test_member_known_to_few_nodes_has_the_state_that_they_report() -> None:
    newest = [view("n1"), view("n2"), view("n3", "down", ("n1", "n2"))]
    assert majority_view(newest, [newest[:2], newest[:2], newest]) == newest


def test_lost_link_is_reported_once_at_the_most_affected_node() -> None:
    n2_and_n3 = [view("n1", link="down"), view("n2"), view("n3")]
    assert lost_links({"n1": [view("n1"), view("n2"), view("n3")], "n2": n2_and_n3, "n3": n2_and_n3}) == {
        "n1": ["n2", "n3"]
    }


def test_member_is_hung_if_a_peer_reports_it_or_its_fsync_does_not_return():
    healthy = [view(name) for name in NAMES]
    members = majority_view(healthy, [healthy, [*healthy[:2], replace(view("n3"), is_hung=True)]])
    found = findings_for({}, members, account("n1"), account("n2", stats={"fsync_wait_seconds": 7}))
    assert [message.partition(";")[0] for message in found] == [
        "n2 is hung: an fsync has not returned for 7 s",
        "n3 is hung: it is connected but does not respond",
    ]


def test_flapping_does_not_hide_that_a_member_does_not_answer():
    members = [view("n1"), *(replace(view(name), conditions=("flapping",)) for name in ("n2", "n3"))]
    found = findings_for({}, members, account("n1"), account("n2"))
    assert [message.partition(":")[0] for message in found] == ["n2 is flapping", "n3 is flapping and does not answer"]


@pytest.mark.parametrize("condition", ["flapping", "slow"])
@pytest.mark.parametrize(
    ("racks", "complainers", "is_blamed"),
    [("abc", "b1 b2", False), ("abc", "b1 c1", True), ("abc", "a2 b1", True), ("ab", "b1 b2", True)],
)
def test_bad_links_to_only_one_of_several_racks_blame_no_member(condition, racks, complainers, is_blamed):
    members = [replace(view(rack + number), rack=rack) for rack in racks for number in "12"]
    reports = {
        node.name: NodeReport({}, {condition: ["a1"] if node.name in complainers else []}, members=members)
        for node in members
    }
    survey = combine_reports("a1", reports["a1"], reports)
    assert [node.name for node in survey.members if node.conditions] == (["a1"] if is_blamed else [])


def test_a_healthy_cluster_has_no_findings() -> None:
    keyspaces = {"default": AP, "bank": {"mode": "cp", "n": 3}, "strict": AP | {"w": 3, "availability": "quorum"}}
    assert findings_for(keyspaces, [view(name) for name in NAMES], *map(account, NAMES)) == []


def test_isolated_nodes_view_does_not_affect_other_members() -> None:
    members = [view("n1", "down", ("n2", "n3")), view("n2"), view("n3")]
    accounts = [account("n1", ("n1",), (None, None)), account("n2", ("n2", "n3")), account("n3", ("n2", "n3"))]
    keyspaces = {"default": AP, "bank": {"mode": "cp", "n": 3}, "strict": AP | {"w": 3, "availability": "quorum"}}
    assert findings_for(keyspaces, members, *accounts) == [
        "n1 is down: it answers here, but n2 and n3 cannot reach it",
        "keyspace strict rejects writes of all keys: too few of their replicas are reachable",
    ]


def test_leaderless_partitions_are_reported_as_unavailable_keys() -> None:
    members = [view("n1"), view("n2", "suspect", ("n1",), link="silent"), view("n3", link="down")]
    assert findings_for({"default": AP, "bank": {"mode": "cp", "n": 3}}, members, account("n1", leaders=(0, None))) == [
        "n2 is suspect: it does not answer, and n1 cannot reach it",
        "n3 does not answer",
        "keyspace bank rejects reads and writes of some keys: no majority of their replicas has a leader; "
        + SALVAGE_ADVICE,
    ]


def test_no_keyspace_is_blamed_if_no_report_arrives() -> None:
    hello = {"keyspaces": {"default": AP, "bank": {"mode": "cp", "n": 3}}}
    members, reports = [view(name) for name in NAMES], dict.fromkeys(NAMES, NodeReport())
    found = findings(Survey("n1", hello, account("n1").topology, members, reports))
    assert [each.message for each in found] == [f"{name} does not answer" for name in NAMES]


@pytest.mark.parametrize("is_hung", [False, True])
def test_members_that_answer_only_their_peers_need_no_salvage(is_hung) -> None:
    members = [view("n1"), *(replace(view(name), is_hung=is_hung) for name in ("n2", "n3"))]
    *_, refusal = findings_for({"bank": {"mode": "cp", "n": 3}}, members, account("n1", leaders=(0, None)))
    assert refusal.startswith("keyspace bank rejects")
    assert (SALVAGE_ADVICE in refusal) == is_hung


def test_missing_replicas_are_reported_by_the_node_that_lacks_them() -> None:
    keeper = account("n1", stats={"ap_pending_hints_for_n3": 1200})
    filled = replace(account("n2"), stats={"ap_filling": 1})
    assert findings_for({"default": AP}, [view(name) for name in NAMES], keeper, filled, account("n3")) == [
        "n2 had its data directory emptied or restored; it is rebuilding from all other owners of its keys",
        "n3 lacks up to 1,200 keys, which n1 will send it",
    ]


@pytest.mark.parametrize(
    ("ahead", "wrong"),
    [
        ((0.0, 0.5, -0.5), {}),
        ((0.0, 3600.0, 0.0), {"n2": 3600.0}),
        ((-3600.0, 0.0), {"n1": -3600.0}),
        # The wrong clock is that of the machine that runs the command.
        ((60.0, 60.0, 60.0), {}),
    ],
)
def test_clock_that_differs_from_the_majority_is_reported(ahead: tuple[float, ...], wrong: dict[str, float]) -> None:
    accounts = {name: replace(account(name), clock_ahead=each) for name, each in zip(NAMES, ahead, strict=False)}
    assert skewed_clocks(accounts) == wrong


@pytest.mark.parametrize(
    ("r", "w", "by_dc", "sees"),
    [
        (2, 2, {"a": 3}, "the last write"),
        (1, 3, {"a": 3}, "the last write"),
        (1, 1, {"a": 3}, "possibly stale data"),
        ("local_quorum", "local_quorum", {"a": 3}, "the last write"),
        ("local_quorum", "each_quorum", {"a": 3, "b": 3}, "the last write"),
        ("local_quorum", "local_quorum", {"a": 3, "b": 3}, "the last write in its data centre"),
        (2, 2, {"a": 3, "b": 3}, "usually the last write in its data centre"),
        (2, 2, {"a": 4, "b": 4}, "possibly stale data"),
        ("local_one", "each_quorum", {"a": 3, "b": 3}, "possibly stale data"),
        ("one", "all", {"a": 3, "b": 3}, "the last write"),
    ],
)
def test_read_guarantee_is_described_from_r_and_w(r: int | str, w: int | str, by_dc: dict[str, int], sees: str) -> None:
    nodes = [{"dc": dc} for dc, count in by_dc.items() for _ in range(count)]
    keyspace = {"mode": "ap", "r": r, "w": w, "availability": "quorum"}
    assert read_guarantee(keyspace, replica_set(range(len(nodes)), nodes)) == sees


@pytest.mark.parametrize("dcs", ["aaa", "aaabbb"])
def test_best_effort_quorums_do_not_promise_the_last_write(dcs):
    keyspace = {"mode": "ap", "r": "local_quorum", "w": "local_quorum", "availability": "always"}
    replicas = replica_set(range(len(dcs)), [{"dc": dc} for dc in dcs])
    assert read_guarantee(keyspace, replicas).endswith(", unless either is degraded")


@pytest.mark.parametrize(
    ("stats", "expected"),
    [
        ({"clock_offset_ms": 1500, "clock_confirmed": 1}, []),
        ({"clock_offset_ms": -3_600_000, "clock_confirmed": 1}, ["the clock of n2 is 3,600 s behind the cluster time"]),
        ({"clock_offset_ms": 0, "clock_confirmed": 0}, ["n2 cannot confirm the time"]),
    ],
)
def test_wrong_or_unconfirmed_clock_is_a_finding(stats, expected):
    accounts = [account("n1"), account("n2", stats=stats), account("n3")]
    messages = findings_for({"default": AP}, [view(name) for name in NAMES], *accounts)
    assert [message.partition(", ")[0] for message in messages] == expected


def test_adopted_node_says_what_it_is_waiting_for():
    waiting = account("n2")
    waiting.hello["adopting"] = "the adopted cluster is waiting for n3"
    messages = findings_for({"default": AP}, [view(name) for name in NAMES], account("n1"), waiting, account("n3"))
    assert messages == ["n2 serves no clients, because the adopted cluster is waiting for n3"]


def test_node_that_its_peers_refuse_gets_no_advice_about_clocks():
    refused = account("n2", stats={"clock_confirmed": 0})
    refused.hello["not_accepted"] = "its keyspaces differ"
    messages = findings_for({"default": AP}, [view(name) for name in NAMES], account("n1"), refused, account("n3"))
    assert messages == ["n2 serves no clients, because its keyspaces differ"]


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize(("seconds", "count"), [(120, 0), (1200, 1)])
def test_collection_backlog_is_a_finding(mode, seconds, count):
    accounts = [account("n1"), account("n2", stats={f"{mode}_collection_lag_seconds": seconds}), account("n3")]
    messages = findings_for({"default": AP}, [view(name) for name in NAMES], *accounts)
    expected = f"n2 is 20 minutes behind in removing deleted and expired {mode.upper()} keys"
    assert [message.partition(", ")[0] for message in messages] == [expected] * count


def test_members_that_cannot_agree_on_the_time_report_the_difference():
    stats = {"clock_confirmed": 0}
    accounts = [account("n1", stats=stats), replace(account("n2", stats=stats), clock_ahead=7200.0), account("n3")]
    first, second = findings_for({"default": AP}, [view(name) for name in NAMES], *accounts)
    assert "7,200 s ahead of" in second
    assert "down" not in first + second
