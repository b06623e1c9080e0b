"""The client verifies the identity of the node at each address, and sends only a hello until it has done so."""

import pytest

from kvbus.client.api.member_id import MemberId
from kvbus.client.failures import Unreachable
from kvbus.client.machine.handshake import HELLO_ID
from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.errors import RequestTimeout
from tests.machine_steps import A, B, C, QuietMachine, answer, body, failure, get, greeted, put, sent, topology

OURS, THEIRS = "production", "mine"


def connected(machine: ClientMachine, address: str, cluster: str, name: str, node_id: str = "") -> None:
    """Establish a connection and answer its hello with this identity."""
    machine.link_changed(address, LinkState.CONNECTED, 0.0)
    assert [(send.address, body(send)["op"]) for send in machine.flush(0.0)] == [(address, "hello")]
    greeted(machine, address, cluster=cluster, node=name, node_id=node_id)


def tunnelled(node_id: str = "") -> ClientMachine:
    """Return a client that is connected to A, where the cluster's only member advertises the address B."""
    machine = QuietMachine([A])
    connected(machine, A, OURS, "server", node_id)
    (asked,) = machine.flush(0.0)
    reply = topology([(0,)], [B])
    reply["nodes"] = [{"name": "server", "client": B, "node_id": node_id or None}]
    answer(machine, asked, **reply)
    return machine


def test_new_connection_sends_only_a_hello_until_it_is_answered() -> None:
    machine = QuietMachine([A], routing="direct")
    machine.link_changed(A, LinkState.CONNECTED, 0.0)
    assert [body(send) for send in sent(machine, put(b"k"))] == [
        {"id": HELLO_ID, "op": "hello", "v": 1, "client": "kvbus-python"}
    ]
    assert machine.flush(0.1) == []
    greeted(machine, A, cluster=OURS, node="n1")
    assert [body(send)["op"] for send in machine.flush(0.1)] == ["put"]


@pytest.mark.parametrize(
    ("cluster", "name", "node_id"), [(THEIRS, "server", "1"), (OURS, "laptop", "1"), (OURS, "server", "2")]
)
def test_member_address_with_the_wrong_identity_is_not_used(cluster: str, name: str, node_id: str) -> None:
    machine = tunnelled("1")
    connected(machine, B, cluster, name, node_id)
    assert {send.address for send in sent(machine, *(put(b"%d" % number) for number in range(100)))} == {A}


def test_advertised_address_is_used_after_a_successful_handshake() -> None:
    machine = tunnelled("1")
    connected(machine, B, OURS, "server", "1")
    assert {send.address for send in sent(machine, put(b"k"))} == {B}


def test_foreign_node_gets_no_requests_and_the_error_names_both_clusters() -> None:
    machine = QuietMachine([A], routing="direct")
    connected(machine, A, OURS, "n1")
    assert len(sent(machine, get(b"k"))) == 1
    machine.link_changed(A, LinkState.DOWN, 1.0)
    connected(machine, A, THEIRS, "n1")
    operation = put(b"other")
    assert sent(machine, operation, now=1.0) == []
    machine.sweep(6.1)
    assert isinstance(operation.outcome, Unreachable)
    assert OURS in failure(operation).message
    assert THEIRS in failure(operation).message


def test_node_with_an_unexpected_id_is_not_used() -> None:
    machine = QuietMachine([A, B], routing="direct", expected={A: MemberId(OURS, "n1", "1"), B: MemberId(OURS, "n2")})
    connected(machine, A, OURS, "n1", "2")
    connected(machine, B, OURS, "n2", "3")
    assert [send.address for send in sent(machine, put(b"k"))] == [B]


def test_client_stays_with_the_cluster_that_it_used_first() -> None:
    machine = QuietMachine([A, B, C], routing="direct")
    connected(machine, B, THEIRS, "n2")
    connected(machine, A, OURS, "n1")
    connected(machine, C, OURS, "n3")
    assert [send.address for send in sent(machine, put(b"k"))] == [A]
    machine.link_changed(A, LinkState.DOWN, 0.0)
    assert [send.address for send in sent(machine, put(b"k")) if body(send)["op"] == "put"] == [C]


def test_new_node_id_is_accepted_once_the_topology_has_it() -> None:
    machine = QuietMachine([A])
    connected(machine, A, OURS, "n1", "1")
    reply = topology([(0,), (1,)], [A, B])

    def answer_as(node_id: str, now: float) -> None:
        reply["nodes"] = [{"name": "n1", "client": A, "node_id": "1"}, {"name": "n2", "client": B, "node_id": node_id}]
        (asked,) = [send for send in machine.flush(now) if body(send)["op"] == "topology"]
        answer(machine, asked, **reply)

    answer_as("2", 0.0)
    connected(machine, B, OURS, "n2", "3")
    assert not machine.links.is_up(B)
    answer_as("3", 2.0)
    assert [(send.address, body(send)["op"]) for send in machine.flush(2.0)] == [(B, "hello")]
    greeted(machine, B, cluster=OURS, node="n2", node_id="3")
    assert machine.links.is_up(B)


def test_emptied_single_node_cluster_is_still_accepted() -> None:
    machine = tunnelled("1")
    machine.link_changed(A, LinkState.DOWN, 0.0)
    connected(machine, A, OURS, "server", "2")
    assert [send.address for send in sent(machine, put(b"k")) if body(send)["op"] == "put"] == [A]


def test_unanswered_hello_causes_a_timeout() -> None:
    machine = QuietMachine([A])
    machine.link_changed(A, LinkState.CONNECTED, 0.0)
    operation = put(b"k", deadline_ms=3000)
    sent(machine, operation)
    machine.sweep(1.1)
    assert [body(send)["op"] for send in machine.flush(1.1)] == ["hello"]
    machine.sweep(3.1)
    assert isinstance(operation.outcome, RequestTimeout)


def test_direct_routing_skips_a_node_that_does_not_answer_the_hello() -> None:
    machine = QuietMachine([A, B], routing="direct")
    machine.link_changed(A, LinkState.CONNECTED, 0.0)
    machine.link_changed(B, LinkState.CONNECTED, 0.0)
    assert [(send.address, body(send)["op"]) for send in sent(machine, put(b"k"))] == [(A, "hello"), (B, "hello")]
    greeted(machine, B, cluster=OURS, node="n2")
    assert machine.flush(0.5) == []
    machine.sweep(1.1)
    assert [(send.address, body(send)["op"]) for send in machine.flush(1.1)] == [(A, "hello"), (B, "put")]


def test_node_with_a_wildcard_address_is_reached_at_the_given_address() -> None:
    machine = QuietMachine([A])
    connected(machine, A, OURS, "n1")
    (asked,) = machine.flush(0.0)
    answer(machine, asked, **{**topology([(0,)], [A]), "nodes": [{"name": "n1", "client": None}]})
    assert list(machine.links.nodes) == [A]
    assert [send.address for send in sent(machine, put(b"k"))] == [A]


def test_only_the_first_of_two_clusters_with_the_same_name_is_used() -> None:
    machine = QuietMachine([A, B])
    for address in (A, B):
        machine.link_changed(address, LinkState.CONNECTED, 0.0)
    machine.flush(0.0)
    greeted(machine, A, cluster=OURS, node="n1", node_id="1")
    greeted(machine, B, cluster=OURS, node="n2", node_id="of another cluster")
    (asked,) = machine.flush(0.0)
    assert [send.address for send in sent(machine, get(b"k"))] == [asked.address]
    stranger = B if asked.address == A else A
    reply = topology([(0,), (1,)], [A, B])
    ids = {asked.address: "1" if asked.address == A else "of another cluster", stranger: "3"}
    reply["nodes"] = [{"name": name, "client": each, "node_id": ids[each]} for name, each in (("n1", A), ("n2", B))]
    answer(machine, asked, **reply)
    requests = sent(machine, *(get(b"%d" % number) for number in range(20)))
    assert {send.address for send in requests if body(send)["op"] != "hello"} == {asked.address}
