"""A client avoids a node that has failed without notice, and keeps it as the last resort."""

import pytest

from kvbus.client.machine.node_health import AWAIT_LINKS_ID, LAG_ID, PROBE_ID
from kvbus.client.machine.node_selection import LinkState, NodeLinks, Reason
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.wire.cbor import dumps
from tests.machine_steps import NODES, A, B, C, body, get, greeted, introduced, put, sent


def test_node_that_has_failed_last_is_avoided_if_all_nodes_are_on_probation():
    links = NodeLinks([A, B, C])
    for now, address in [(0.0, A), (0.0, B), (0.0, C), (5.0, B)]:
        links.set(address, LinkState.UP)
        links.record_failure(address, now)
        links.record_recovery(address, now)
    assert {links.choose([A, B, C], index, 6.0) for index in range(3)} == {A, C}


@pytest.mark.parametrize("reason", list(~Reason.MISSES_WRITES))
def test_each_reason_makes_a_node_the_last_resort(reason):
    links = NodeLinks([A, B, C])
    links.set(A, LinkState.UP)
    links.avoid(A, 1.0, reason)
    assert links.choose([A, B], 0, 0.0) == links.first(0.0) == A
    links.set(B, LinkState.UP)
    assert links.choose([A, B], 0, 0.0) == links.choose([A], 0, 0.0) == links.first(0.0) == B
    assert not links.is_usable(A, 0.0)
    assert links.choose([A, B], 0, 1.0) == A


def test_idle_client_waits_for_the_current_report_before_it_routes():
    machine = ClientMachine([A, B], routing="direct")
    for address in (A, B):
        machine.link_changed(address, LinkState.CONNECTED, 0.0)
        greeted(machine, address, node=address)
    machine.flush(0.0)
    report = {"id": AWAIT_LINKS_ID, "ok": True, "version": 1, "removals": 0, "unreachable": [], "hung": [], "slow": []}
    machine.received(B, dumps(report), 60.0)
    assert [body(send)["op"] for send in sent(machine, put(b"k"), now=60.0)] == ["await_links", "ping"]
    assert not machine.sendable
    machine.received(B, dumps(report | {"version": 2, "hung": [A]}), 60.0)
    machine.received(B, dumps({"id": PROBE_ID, "ok": True}), 60.0)
    assert [send.address for send in machine.flush(60.0) if body(send)["op"] == "put"] == [B]


def _report(machine, address, *, hung=(), unreachable=(), probation=(), removals=0):
    fields = {"unreachable": [*hung, *unreachable], "hung": [*hung], "slow": [], "probation": [*hung, *probation]}
    reply = {"id": AWAIT_LINKS_ID, "ok": True, "version": 1, "removals": removals, **fields}
    machine.received(address, dumps(reply), 0.0)


def _beside_blamed_node(address):
    machine = introduced()
    for other in NODES:
        if other != address:
            _report(machine, other, probation=[address])
    return machine


@pytest.mark.parametrize("faulty", NODES)
def test_blamed_node_attracts_no_write_by_reporting_its_peers_as_hung(faulty):
    machine = _beside_blamed_node(faulty)
    _report(machine, faulty, hung=[each for each in NODES if each != faulty])
    (address,) = [send.address for send in sent(machine, put(b"k")) if body(send)["op"] == "put"]
    assert address != faulty


@pytest.mark.parametrize("removed", NODES)
def test_removed_node_attracts_no_write_by_reporting_the_members_as_hung(removed):
    machine, members = introduced(), [each for each in NODES if each != removed]
    _report(machine, removed)
    for member in members:
        _report(machine, member, removals=1)
    _report(machine, removed, hung=members)
    (address,) = [send.address for send in sent(machine, put(b"k")) if body(send)["op"] == "put"]
    assert address != removed


def test_blamed_node_is_believed_about_a_single_hung_peer():
    machine = _beside_blamed_node(A)
    _report(machine, A, hung=[B])
    assert Reason.HUNG in machine.links.rank(B, 0.0)


def test_healthy_node_is_believed_about_several_hung_peers():
    machine = introduced()
    _report(machine, A, hung=[B, C])
    assert all(Reason.HUNG in machine.links.rank(each, 0.0) for each in (B, C))


def test_reads_leave_the_silent_peers_that_a_blamed_node_reports_as_hung():
    machine = _beside_blamed_node(A)
    _report(machine, A, hung=[B, C])
    sends = sent(machine, get(b"k"))
    for now in (1.1, 2.2):
        machine.sweep(now)
        sends += machine.flush(now)
    assert [send.address for send in sends if body(send)["op"] == "get"][-1] == A


def test_reads_in_flight_leave_an_isolated_node_and_writes_stay():
    machine = introduced()
    sends = sent(machine, get(b"read"), put(b"written"))
    (isolated,) = {send.address for send in sends}
    others = [each for each in NODES if each != isolated]
    machine.sweep(0.0)
    _report(machine, others[0], unreachable=[isolated])
    _report(machine, isolated, unreachable=others)
    (again,) = [send for send in machine.flush(0.0) if body(send)["op"] in ("get", "put")]
    assert body(again)["op"] == "get"
    assert again.address in others


@pytest.mark.parametrize(
    ("reply", "is_pinged"),
    [
        ({"id": LAG_ID}, False),
        ({"id": PROBE_ID}, True),
        ({"id": AWAIT_LINKS_ID, "version": 1, "removals": 0, "unreachable": [], "hung": [], "slow": []}, True),
    ],
    ids=["ping", "probe", "report"],
)
def test_node_is_pinged_if_its_latest_reply_was_not_timed(reply, is_pinged):
    machine = introduced()
    machine.sweep(1.9)
    _report(machine, A)
    for address in NODES:
        machine.received(address, dumps({"id": LAG_ID, "ok": True}), 1.5)
    machine.received(B, dumps({**reply, "ok": True}), 1.9)
    sends = sent(machine, put(b"k"), now=2.0)
    assert [send.address for send in sends if body(send)["id"] == LAG_ID] == [B] * is_pinged
