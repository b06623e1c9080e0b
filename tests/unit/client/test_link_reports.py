"""What a client concludes from the nodes' reports. A node's address is its name in upper case."""

import pytest

from kvbus.client.machine.link_reports import LinkReports
from kvbus.client.machine.node_selection import LinkReport

NAMES = {name.upper(): name for name in "abcde"}


def reports(field, complaints, *, local="", removals=""):
    """Return the reports of all nodes. The nodes in ``removals`` know of a removal."""
    latest = {
        address: LinkReport(removals=int(name in removals), **{field: list(complaints.get(name, ""))})
        for address, name in NAMES.items()
    }
    return LinkReports(latest, NAMES, set(local))


@pytest.mark.parametrize(
    ("field", "complaints", "options", "isolated"),
    [
        ("unreachable", {"a": "bc", "b": "a"}, {}, ["A"]),
        ("unreachable", {"a": "b", "b": "a"}, {}, []),
        ("unreachable", {"a": "bc"}, {}, []),
        ("unreachable", {"a": "bc", "b": "ad"}, {}, []),
        ("unreachable", {"a": "bc"}, {"removals": "b"}, ["A"]),
        ("slow", {"a": "bc", "b": "a"}, {}, ["A"]),
        ("slow", {"a": "bc", "b": "a"}, {"local": "ABC"}, ["A"]),
        ("slow", {"a": "bc", "b": "a"}, {"local": "AB"}, []),
    ],
)
def test_node_is_isolated_if_it_has_lost_several_links_and_a_better_one_confirms_it(
    field, complaints, options, isolated
):
    assert reports(field, complaints, **options).isolated_addresses() == isolated


@pytest.mark.parametrize(
    ("rule", "field"),
    [(LinkReports.failing, "unreachable"), (LinkReports.blamed, "probation"), (LinkReports.slow, "slow")],
)
@pytest.mark.parametrize(
    ("complaints", "local", "culprits"),
    [
        ({"b": "a", "c": "a"}, "", ["a"]),
        ({"b": "a"}, "", []),
        ({"a": "bcde"}, "", []),
        ({"d": "a", "e": "a"}, "ABC", []),
        ({"b": "e", "c": "e"}, "ABC", []),
    ],
)
def test_local_node_is_blamed_if_several_local_nodes_complain_of_it(rule, field, complaints, local, culprits):
    assert rule(reports(field, complaints, local=local)) == culprits


@pytest.mark.parametrize(("removals", "outdated"), [("", []), ("abcde", []), ("abc", ["d", "e"])])
def test_node_is_outdated_if_it_knows_of_fewer_removals_than_another(removals, outdated):
    assert reports("slow", {}, removals=removals).outdated() == outdated


@pytest.mark.parametrize(
    ("lost", "doubted", "missing"),
    [
        ({"a": "b"}, "", "b"),
        ({"a": "bc"}, "", "bc"),
        ({"a": "b"}, "a", ""),
        ({"a": "bcd"}, "", ""),
        ({"a": "bcd", "b": "a"}, "", "ab"),
    ],
)
def test_doubted_report_of_a_lost_link_counts_only_if_the_other_end_agrees(lost, doubted, missing):
    assert reports("unreachable", lost).missing_writes(list(doubted)) == set(missing)
