"""The arguments of a watch, and the nodes that it chooses."""

import pytest

from kvbus.client.api.options import default_params
from kvbus.client.api.watch import Watch, choose_sources
from kvbus.client.machine.node_health import NodeHealth
from kvbus.client.machine.node_selection import LinkReport, LinkState, NodeLinks, Reason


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


def links_with(reports):
    links = NodeLinks(list(reports))
    for name, report in reports.items():
        links.set(name, LinkState.UP)
        links.nodes[name].report = report
    NodeHealth(links, lambda: {name: name for name in reports}, is_direct=False).update()
    return links


@pytest.mark.parametrize(("cut_off", "best"), [("b", "cde"), ("bc", "de"), ("bcde", "bcde")])
def test_watch_prefers_the_nodes_that_all_others_reach(cut_off, best):
    reports = {name: LinkReport(unreachable=["a"] * (name in cut_off)) for name in "bcde"}
    links = links_with({"a": LinkReport(unreachable=list(cut_off)), **reports})
    ranks = {name: links.rank(name, 0.0, is_for_watch=True) for name in "abcde"}
    assert [name for name, rank in ranks.items() if rank == min(ranks.values())] == list(best)
    assert all(links.is_usable(name, 0.0) for name in "bcde")


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_node_misses_the_writes_of_a_blamed_node_only_if_both_report_the_cut(is_confirmed):
    others = {"b": LinkReport(unreachable=["a"] * is_confirmed, probation=["a"]), "c": LinkReport(probation=["a"])}
    links = links_with({"a": LinkReport(unreachable=["b"]), **others})
    assert (Reason.MISSES_WRITES in links.rank("b", 0.0, is_for_watch=True)) == is_confirmed


def test_lost_link_of_a_node_that_has_missed_a_removal_counts_only_against_that_node():
    links = links_with({"a": LinkReport(removals=1), "b": LinkReport(unreachable=["a"])})
    assert links.rank("a", 0.0, is_for_watch=True) == Reason.NONE
    assert links.rank("b", 0.0, is_for_watch=True) == Reason.OUTDATED
