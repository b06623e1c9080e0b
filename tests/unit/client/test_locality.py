"""A client detects its local data centre and prefers the nodes in it."""

from kvbus.client.machine.locality import Locality
from kvbus.client.machine.node_selection import LinkState, NodeLinks

DCS = {"a1": "east", "a2": "east", "b1": "west", "b2": "west"}


def test_data_centre_with_the_fastest_reply_is_local() -> None:
    nearness = Locality()
    nearness.record_round_trip("b1", 0.081)
    nearness.record_round_trip("a1", 0.002)
    assert nearness.local == frozenset()
    nearness.set_data_centres(DCS)
    assert nearness.local == {"a1", "a2"}
    nearness.record_round_trip("b2", 0.001)
    assert nearness.local == frozenset()


def test_data_centres_with_similar_latency_are_treated_equally() -> None:
    nearness = Locality()
    nearness.set_data_centres(DCS)
    nearness.record_round_trip("a1", 0.002)
    nearness.record_round_trip("b1", 0.003)
    assert nearness.local == frozenset()


def test_remote_replicas_are_used_if_no_local_one_is_available() -> None:
    links = NodeLinks(list(DCS))
    for address in DCS:
        links.set(address, LinkState.UP)
    links.local = frozenset({"a1", "a2"})
    assert {links.choose(["a2", "b1", "b2"], place, 0.0) for place in range(6)} == {"a2"}
    assert {links.choose([], place, 0.0) for place in range(6)} == {"a1", "a2"}
    links.avoid_local("a2", 1.0)
    assert {links.choose(["a2", "b1", "b2"], place, 0.5) for place in range(6)} == {"b1", "b2"}
    links.set("a2", LinkState.DOWN)
    assert {links.choose(["a2", "b1", "b2"], place, 2.0) for place in range(6)} == {"b1", "b2"}
