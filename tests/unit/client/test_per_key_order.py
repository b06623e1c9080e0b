"""Operations on one key leave the client in the order of their submission, whatever becomes of them."""

from __future__ import annotations

from typing import cast

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import PLAIN, Terms
from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.state_machine import ClientMachine, Send
from kvbus.client.replies import PutReply
from kvbus.errors import BadRequest, Overloaded, ShuttingDown
from tests.machine_steps import answer, body, failure, get, introduced, put, refuse, sent

TERMS = Terms("default", 5000, PLAIN)


def delete(key: bytes) -> Operation:
    return Operation("delete", TERMS, key)


def values(sends: list[Send]) -> list[object]:
    return [body(send).get("values", body(send).get("value")) for send in sends]


def answered(machine: ClientMachine, send: Send) -> list[Send]:
    """Answer a frame; return what leaves after it."""
    asked = body(send)
    if asked["op"] == "mput":
        answer(machine, send, ctxs=[None] * len(cast("list[bytes]", asked["keys"])), errors=[])
    elif asked["op"] == "get":
        answer(machine, send, values=[], ctx=b"")
    else:
        answer(machine, send, ctx=b"c")
    return machine.flush(0.0)


def test_what_differs_from_the_operation_before_it_on_the_key_waits_for_its_answer() -> None:
    machine = introduced()
    short_lived = Operation("put", Terms("default", 5000, (("ttl_ms", 9),)), b"k", b"2")
    sends = sent(machine, put(b"k", b"1"), short_lived, delete(b"k"), get(b"k"), put(b"k", b"3"))
    seen: list[object] = []
    while sends:
        (send,) = sends
        seen.append((body(send)["op"], body(send).get("value")))
        sends = answered(machine, send)
    assert seen == [("put", b"1"), ("put", b"2"), ("delete", None), ("get", None), ("put", b"3")]
    assert not machine.busy


def test_other_keys_and_keyspaces_do_not_wait() -> None:
    machine = introduced()
    assert len(sent(machine, put(b"k"))) == 1
    ledger = Operation("delete", Terms("ledger", 5000, PLAIN), b"k")
    assert [body(send).get("ks") for send in sent(machine, delete(b"k"), ledger, delete(b"other"))] == ["ledger", None]


def test_gets_of_a_key_do_not_wait_for_each_other_and_a_write_waits_for_all() -> None:
    machine = introduced()
    (first,) = sent(machine, get(b"k"))
    (second,) = sent(machine, get(b"k"), put(b"k"), get(b"k"))
    assert answered(machine, first) == []
    (write,) = answered(machine, second)
    assert body(write)["op"] == "put"
    assert [body(send)["op"] for send in answered(machine, write)] == ["get"]


def test_puts_that_wait_on_a_key_go_in_one_frame_in_order() -> None:
    machine = introduced()
    puts = [put(b"k", b"%d" % number) for number in range(300)]
    (first,) = sent(machine, put(b"other"), *puts)
    assert body(first)["keys"] == [b"other", *[b"k"] * 255]
    (rest,) = answered(machine, first)
    assert body(rest)["values"] == [b"%d" % number for number in range(255, 300)]
    assert answered(machine, rest) == []
    assert [operation.outcome for operation in puts] == [PutReply(None)] * 300


def test_the_last_try_after_nodes_that_stop_leaves_the_time_to_connect_to_others() -> None:
    machine = introduced()
    (send,) = sent(machine, put(b"k", b"1"))
    for _ in range(2):
        refuse(machine, send, ShuttingDown("has left"))
        (send,) = machine.flush(0.0)
    refuse(machine, send, ShuttingDown("has left"))
    assert machine.flush(0.1) == []
    assert values(machine.flush(0.3)) == [b"1"]


def test_a_write_that_is_refused_and_sent_again_comes_before_the_later_ones() -> None:
    machine = introduced()
    (send,) = sent(machine, put(b"k", b"1"), put(b"k", b"2"), delete(b"k"))
    refuse(machine, send, Overloaded("busy", details={"retry_after_ms": 20}))
    assert sent(machine, put(b"k", b"3")) == []
    (again,) = machine.flush(0.05)
    assert values([again]) == [[b"1", b"2"]]
    refuse(machine, again, ShuttingDown("stops"), 0.05)
    (third,) = machine.flush(0.05)
    assert (values([third]), third.address != again.address) == ([[b"1", b"2"]], True)
    (removal,) = answered(machine, third)
    assert body(removal)["op"] == "delete"
    assert values(answered(machine, removal)) == [b"3"]


def test_a_node_that_takes_a_key_only_once_in_a_batch_gets_the_puts_one_by_one() -> None:
    machine = introduced()
    (send,) = sent(machine, put(b"k", b"1"), put(b"k", b"2"), put(b"k", b"3"))
    refuse(machine, send, BadRequest("a key stands twice in the batch; send one operation a key"))
    seen: list[object] = []
    sends = machine.flush(0.0)
    while sends:
        seen += values(sends)
        sends = answered(machine, sends[0])
    assert seen == [b"1", b"2", b"3"]


def test_puts_that_could_not_leave_keep_their_order() -> None:
    machine = introduced()
    (send,) = sent(machine, *(put(b"k", b"%d" % number) for number in range(10)))
    machine.not_sent(send.request_id, 0.0)
    assert values(sent(machine, put(b"k", b"10"), now=0.1)) == [[b"%d" % number for number in range(11)]]


def test_a_get_whose_connection_is_lost_is_answered_before_a_later_write_leaves() -> None:
    machine = introduced()
    (send,) = sent(machine, get(b"k"), put(b"k"))
    machine.link_changed(send.address, LinkState.DOWN, 0.0)
    again = [other for other in machine.flush(0.0) if body(other)["op"] != "topology"]
    assert [(body(other)["op"], other.address != send.address) for other in again] == [("get", True)]
    assert [body(other)["op"] for other in answered(machine, again[0])] == ["put"]


def test_what_still_waits_at_its_deadline_or_at_the_end_was_not_sent() -> None:
    machine = introduced()
    late, last = put(b"k", b"2", deadline_ms=100), delete(b"k")
    sent(machine, put(b"k", b"1"), late, last)
    machine.sweep(0.2)
    assert failure(late).definite
    machine.close()
    assert (failure(last).code, failure(last).definite) == ("unreachable", True)


def test_what_came_to_its_turn_too_late_does_not_blame_the_nodes() -> None:
    machine = introduced()
    late = delete(b"k")
    (send,) = sent(machine, put(b"k"), late)
    answer(machine, send, ctx=b"c")
    machine.sweep(5.1)
    assert "issue fewer" in failure(late).message


def test_writes_that_depend_on_one_revision_do_not_queue_up() -> None:
    machine = introduced()
    rivals = [Operation("cas", Terms("default", 5000, (("rev", 7),)), b"k", b"%d" % number) for number in range(9)]
    (first,) = sent(machine, *rivals, Operation("cas", Terms("default", 5000, (("rev", 8),)), b"k", b"later"))
    rest = answered(machine, first)
    assert values(rest) == [b"%d" % number for number in range(1, 9)]
    (later,) = [other for send in rest for other in answered(machine, send)]
    assert values([later]) == [b"later"]
