"""The arguments of a watch, and the nodes that it chooses."""

from __future__ import annotations

import pytest

from kvbus.client.api.options import default_params
from kvbus.client.api.watch import Watch, choose_sources
from kvbus.client.machine.node_health import MissedWrites, NodeHealth
from kvbus.client.machine.node_selection import LinkReport, NodeLinks, Reason
from kvbus.client.machine.watch_ranking import nodes_to_avoid


@pytest.mark.parametrize("seconds", [0, -1, float("nan"), "5"])
def test_beat_seconds_must_be_positive(seconds: float) -> None:
    with pytest.raises(ValueError, match="above 0"):
        Watch(default_params("default", 1000), b"", None, initial=True, beat_s=seconds)


def test_raft_groups_changes_are_read_from_its_leader() -> None:
    nodes = [{"name": name, "client": name, "status": "up"} for name in "abc"]
    topology = {"nodes": nodes, "owners": [[0, 1, 2]] * 4, "raft_groups": {"bank": 2}, "leaders": [1, None, 2, None]}

    def chosen(keyspace: str, *shunned: str) -> dict[str, tuple[int, ...]]:
        return {each.address: each.partitions for each in choose_sources(topology, keyspace, range(4), shunned)}

    assert chosen("bank") == {"b": (0, 1), "c": (2, 3)}
    assert chosen("bank", "c") == {"b": (0, 1, 2, 3)}
    assert chosen("carts") == {"a": (0, 1, 2, 3)}


@pytest.mark.parametrize("keyspace", ["bank", "carts"])
def test_moving_replica_is_preferred_to_an_avoided_one(keyspace: str) -> None:
    nodes = [{"name": name, "client": name, "status": "up"} for name in "abc"]
    topology = {"nodes": nodes, "owners": [[1, 0]], "moving": [[0, 0, 2]], "raft_groups": {"bank": 1}, "leaders": [0]}
    for avoided in (["b"], ["a", "b"]):
        assert [each.address for each in choose_sources(topology, keyspace, [0], avoided)] == ["a"]


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_node_misses_the_writes_of_a_blamed_node_only_if_both_report_the_cut(is_confirmed: bool) -> None:
    links = NodeLinks("abc")
    links.nodes["a"].report = LinkReport(unreachable=["b"], probation=["b", "c"])
    links.nodes["b"].report = LinkReport(unreachable=["a"] * is_confirmed)
    health = NodeHealth(links, lambda: {name: name for name in "abc"}, is_direct=False)
    health.update()
    assert links.nodes["a"].avoided[Reason.BLAMED] > 0
    assert health.missing_writes == dict.fromkeys("ab" * is_confirmed, MissedWrites.ORDINARY)


@pytest.mark.parametrize(("cut_off", "avoided"), [("bc", "bca"), ("bcde", "a")])
def test_watch_avoids_the_lost_peers_of_an_isolated_node_that_still_has_others(cut_off, avoided):
    links = NodeLinks("abcde")
    for name, node in links.nodes.items():
        node.report = LinkReport(unreachable=list(cut_off) if name == "a" else ["a"] * (name in cut_off))
    health = NodeHealth(links, lambda: {name: name for name in "abcde"}, is_direct=False)
    health.update()
    assert set(health.missing_writes) == set(avoided)
    assert nodes_to_avoid(dict.fromkeys("abcde", Reason.NONE), health.missing_writes, {}) == list(avoided)


def test_node_that_has_missed_a_removal_is_blamed_for_its_lost_link():
    links = NodeLinks("ab")
    links.nodes["a"].report, links.nodes["b"].report = LinkReport(removals=1), LinkReport(unreachable=["a"])
    health = NodeHealth(links, lambda: {name: name for name in "ab"}, is_direct=False)
    health.update()
    assert [name for name, node in links.nodes.items() if node.avoided[Reason.BLAMED] > 0] == ["b"]
    assert not health.missing_writes
