"""The client sends operations on one key in submission order, even after failures and retries."""

from typing import cast

import pytest

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.machine import state_machine
from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.state_machine import REQUEST_BYTES, ClientMachine, Send
from kvbus.client.replies import PutReply
from kvbus.errors import BadRequest, Overloaded, ShuttingDown, TooLarge, Unsupported
from tests.machine_steps import answer, body, failure, get, introduced, put, refuse, sent

TERMS = RequestParams("default", 5000, NO_OPTIONS)


def delete(key: bytes) -> Operation:
    return Operation("delete", TERMS, key)


def values(sends: list[Send]) -> list[object]:
    return [body(send).get("values", body(send).get("value")) for send in sends]


def answered(machine: ClientMachine, send: Send) -> list[Send]:
    """Answer a frame and return the frames that are sent next."""
    asked = body(send)
    if asked["op"] == "mput":
        answer(machine, send, ctxs=[None] * len(cast("list[bytes]", asked["keys"])), errors=[])
    elif asked["op"] == "get":
        answer(machine, send, values=[], ctx=b"")
    else:
        answer(machine, send, ctx=b"c")
    return machine.flush(0.0)


def test_different_operation_on_the_same_key_waits_for_the_reply() -> None:
    machine = introduced()
    short_lived = Operation("put", RequestParams("default", 5000, (("ttl_ms", 9),)), b"k", b"2")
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
    ledger = Operation("delete", RequestParams("ledger", 5000, NO_OPTIONS), b"k")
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


def test_last_retry_after_shutting_down_errors_is_delayed() -> None:
    machine = introduced()
    (send,) = sent(machine, put(b"k", b"1"))
    for _ in range(2):
        refuse(machine, send, ShuttingDown("has left"))
        (send,) = machine.flush(0.0)
    refuse(machine, send, ShuttingDown("has left"))
    assert machine.flush(0.1) == []
    assert values(machine.flush(0.3)) == [b"1"]


def test_retried_write_precedes_later_writes() -> None:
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


def test_puts_are_sent_singly_if_a_node_rejects_duplicate_keys() -> None:
    machine = introduced()
    (send,) = sent(machine, put(b"k", b"1"), put(b"k", b"2"), put(b"k", b"3"))
    refuse(machine, send, BadRequest("a key stands twice in the batch; send one operation a key"))
    seen: list[object] = []
    sends = machine.flush(0.0)
    while sends:
        seen += values(sends)
        sends = answered(machine, sends[0])
    assert seen == [b"1", b"2", b"3"]


def test_unsent_puts_keep_their_order() -> None:
    machine = introduced()
    (send,) = sent(machine, *(put(b"k", b"%d" % number) for number in range(10)))
    machine.not_sent(send.request_id, 0.0)
    assert values(sent(machine, put(b"k", b"10"), now=0.1)) == [[b"%d" % number for number in range(11)]]


def test_get_on_a_lost_connection_is_retried_before_a_later_write() -> None:
    machine = introduced()
    (send,) = sent(machine, get(b"k"), put(b"k"))
    machine.link_changed(send.address, LinkState.DOWN, 0.0)
    again = [other for other in machine.flush(0.0) if body(other)["op"] != "topology"]
    assert [(body(other)["op"], other.address != send.address) for other in again] == [("get", True)]
    assert [body(other)["op"] for other in answered(machine, again[0])] == ["put"]


def test_queued_operation_fails_definitely_at_its_deadline_or_on_close() -> None:
    machine = introduced()
    late, last = put(b"k", b"2", deadline_ms=100), delete(b"k")
    sent(machine, put(b"k", b"1"), late, last)
    machine.sweep(0.2)
    assert failure(late).definite
    machine.close()
    assert (failure(last).code, failure(last).definite) == ("unreachable", True)


def test_timeout_in_the_queue_advises_issuing_fewer_operations() -> None:
    machine = introduced()
    late = delete(b"k")
    (send,) = sent(machine, put(b"k"), late)
    answer(machine, send, ctx=b"c")
    machine.sweep(5.1)
    assert "issue fewer" in failure(late).message


def test_cas_operations_on_the_same_revision_are_sent_together() -> None:
    machine = introduced()
    rivals = [
        Operation("cas", RequestParams("default", 5000, (("rev", 7),)), b"k", b"%d" % number) for number in range(9)
    ]
    (first,) = sent(machine, *rivals, Operation("cas", RequestParams("default", 5000, (("rev", 8),)), b"k", b"later"))
    rest = answered(machine, first)
    assert values(rest) == [b"%d" % number for number in range(1, 9)]
    (later,) = [other for send in rest for other in answered(machine, send)]
    assert values([later]) == [b"later"]


@pytest.mark.parametrize("refusal", [BadRequest, TooLarge, Unsupported])
def test_a_refused_batch_is_sent_one_by_one(refusal) -> None:
    machine = introduced()
    (send,) = sent(machine, put(b"a", b"1"), put(b"b", b"2", ctx=b""))
    refuse(machine, send, refusal("the second put is refused"))
    assert values(machine.flush(0.0)) == [b"1", b"2"]


def test_a_put_that_no_request_can_hold_fails_alone() -> None:
    machine, huge = introduced(), put(b"b", bytes(REQUEST_BYTES))
    assert sent(machine, put(b"a", b"1"), huge) == []
    assert values(machine.flush(0.0)) == [b"1"]
    assert isinstance(huge.outcome, TooLarge)


@pytest.mark.parametrize("obstacle", ["its key", "frames in flight", "pending operations", "a starting watch"])
def test_a_renewal_waits_for_nothing(obstacle, monkeypatch) -> None:
    machine = introduced()
    if obstacle == "a starting watch":
        monkeypatch.setattr(machine.watches, "holds", lambda now: True)
    elif obstacle != "its key":
        limit = "MAX_FRAMES_IN_FLIGHT" if obstacle == "frames in flight" else "MAX_PENDING_OPERATIONS"
        monkeypatch.setattr(state_machine, limit, 8)
    params = RequestParams("default", 5000, (("ttl_ms", 1),))
    sent(machine, put(b"lock"), *(Operation("touch", params, b"%d" % number) for number in range(20)))
    renewal = Operation("touch", RequestParams("default", 5000, (("rev", 1),), is_ordered=False), b"lock")
    (send,) = sent(machine, delete(b"lock"), renewal)
    assert answered(machine, send) == []
    assert renewal.outcome == {"ctx": b"c"}
