"""A client asks each node to announce its graceful stop, and then sends its requests to other nodes."""

from kvbus.client.machine.handshake import AWAIT_STOP_ID
from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.errors import ShuttingDown
from kvbus.wire.cbor import dumps
from tests.machine_steps import A, B, C, QuietMachine, body, direct, greeted, introduced, put, refuse, sent, up


def announce_stop(machine, address):
    machine.received(address, dumps({"id": AWAIT_STOP_ID, "ok": True}), 0.0)


def receiver(machine, key, now=0.0):
    (send,) = sent(machine, put(key), now=now)
    return send.address


def test_each_verified_node_is_asked_once_for_the_notice():
    machine = ClientMachine([A, B], routing="direct")
    up(machine, A)
    machine.link_changed(B, LinkState.CONNECTED, 0.0)
    sends = machine.flush(0.0) + machine.flush(0.0)
    assert [send.address for send in sends if body(send)["op"] == "await_stop"] == [A]
    assert not machine.busy


def test_stopping_node_is_avoided_until_it_has_restarted():
    machine = direct(A, B)
    (in_flight,) = sent(machine, put(b"1"))
    announce_stop(machine, A)
    refuse(machine, in_flight, ShuttingDown("stopping"))
    assert [send.address for send in machine.flush(0.0)] == [B]
    assert receiver(machine, b"2", now=4.0) == B
    machine.link_changed(A, LinkState.DOWN, 4.0)
    up(machine, A)
    assert receiver(machine, b"3", now=4.0) == A


def test_stopping_node_comes_after_a_node_that_is_merely_avoided():
    for machine in (direct(A, B, C), introduced()):
        announce_stop(machine, A)
        announce_stop(machine, C)
        machine.links.avoid(B, 1.0)
        assert receiver(machine, b"k") == B


def test_stopping_node_is_used_if_there_is_no_other():
    machine = direct(A)
    announce_stop(machine, A)
    assert receiver(machine, b"k") == A


def test_new_connection_learns_of_the_stop_from_the_hello():
    machine = QuietMachine([A, B], routing="direct")
    machine.link_changed(A, LinkState.CONNECTED, 0.0)
    greeted(machine, A, stopping=True)
    up(machine, B)
    assert receiver(machine, b"k") == B


def test_refusal_is_not_a_notice():
    machine = direct(A, B)
    machine.received(A, dumps({"id": AWAIT_STOP_ID, "ok": False, "error": {"code": "overloaded"}}), 0.0)
    assert receiver(machine, b"k") == A
