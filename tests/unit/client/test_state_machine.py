"""The client state machine, driven step by step: replies, failover and deadlines."""

import pytest

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.failures import Unreachable
from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.retries import MAX_TRIES
from kvbus.client.machine.state_machine import MARGIN_SECONDS, MAX_FRAMES_IN_FLIGHT
from kvbus.client.replies import GetReply, PutReply
from kvbus.errors import (
    BadRequest,
    ClientError,
    Corrupt,
    Internal,
    NoQuorum,
    Overloaded,
    ReadOnly,
    RequestTimeout,
    ShuttingDown,
    TooLarge,
)
from kvbus.wire.cbor import dumps
from tests.machine_steps import (
    A,
    B,
    C,
    QuietMachine,
    answer,
    body,
    direct,
    failure,
    get,
    introduced,
    put,
    refuse,
    sent,
    topology,
    up,
)


def test_each_key_of_a_batch_succeeds_or_fails_by_itself() -> None:
    machine = introduced()
    good, bad = get(b"a"), get(b"b")
    (send,) = sent(machine, good, bad)
    error = {"code": "corrupt", "message": "m", "definite": True}
    answer(machine, send, values=[[b"1", b"2"], []], ctxs=[b"x", None], errors=[[1, error]])
    assert good.outcome == GetReply([b"1", b"2"], b"x")
    assert isinstance(bad.outcome, Corrupt)


def test_receipt_and_explain_are_returned_to_the_caller() -> None:
    machine = introduced()
    operation = Operation("get", RequestParams("default", 5000, (("explain", True), ("receipt", True))), b"k")
    (send,) = sent(machine, operation)
    assert body(send)["receipt"] is True
    answer(machine, send, values=[], receipt={"mode": "ap"}, explain={"partition": 3})
    assert operation.outcome == GetReply([], None, False, None, {"mode": "ap"}, {"partition": 3})


@pytest.mark.parametrize("code", [BadRequest, TooLarge])
def test_batch_rejected_for_one_key_is_retried_key_by_key(code: type[ClientError]) -> None:
    machine = introduced()
    operations = [put(b"a"), put(b"b")]
    (send,) = sent(machine, *operations)
    refuse(machine, send, code("a value may have 10 bytes"))
    singles = machine.flush(0.0)
    assert [body(other)["op"] for other in singles] == ["put", "put"]
    answer(machine, singles[0], ctx=b"c")
    refuse(machine, singles[1], code("a value may have 10 bytes"))
    assert operations[0].outcome == PutReply(b"c")
    assert isinstance(operations[1].outcome, code)


def test_key_that_overflows_a_reply_is_requested_separately() -> None:
    machine = introduced()
    first, second = get(b"a"), get(b"b")
    (send,) = sent(machine, first, second)
    error = {"code": "too_large", "message": "full", "definite": True}
    answer(machine, send, values=[[b"1"], []], ctxs=[None, None], errors=[[1, error]])
    assert first.outcome == GetReply([b"1"], None)
    assert [body(other)["op"] for other in machine.flush(0.0)] == ["get"]


@pytest.mark.parametrize(
    "fields",
    [{"ctxs": [b"x"]}, {"ctxs": "xy"}, {"ctxs": [b"x", b"y"], "errors": [[2, {}]]},
     {"ctxs": [b"x", b"y"], "errors": [[0]]}, {"ctxs": [b"x", b"y"], "errors": [[0, "no map"]]}],
)  # fmt: skip
def test_an_answer_that_breaks_the_protocol_is_an_internal_error(fields: dict[str, object]) -> None:
    machine = introduced()
    operations = [put(b"a"), put(b"b")]
    (send,) = sent(machine, *operations)
    answer(machine, send, **fields)
    assert all(isinstance(operation.outcome, Internal) and not failure(operation).definite for operation in operations)


def test_malformed_late_and_unmatched_replies_are_ignored() -> None:
    machine = introduced()
    operation = put(b"k")
    (send,) = sent(machine, operation)
    machine.received(send.address, b"\xff", 0.0)
    machine.received(send.address, dumps({"id": None, "ok": False, "error": {"code": "bad_request"}}), 0.0)
    machine.received("tcp://other:1", dumps({"id": send.request_id, "ok": True}), 0.0)
    assert machine.busy
    answer(machine, send, ctx=b"c")
    answer(machine, send, ctx=b"d")
    assert operation.outcome == PutReply(b"c")
    assert machine.unmatched_replies == 4


def test_a_write_in_flight_on_a_lost_connection_has_an_unknown_outcome() -> None:
    machine = introduced()
    operation = put(b"k")
    (send,) = sent(machine, operation)
    machine.link_changed(send.address, LinkState.DOWN, 1.0)
    assert isinstance(operation.outcome, RequestTimeout)
    assert (failure(operation).definite, failure(operation).details["cause"]) == (False, "connection lost")
    assert all(body(other)["op"] == "topology" for other in machine.flush(1.0))


def test_a_write_that_the_socket_refused_goes_elsewhere() -> None:
    machine = introduced()
    operation = put(b"k")
    (send,) = sent(machine, operation)
    machine.not_sent(send.request_id, 0.0)
    (again,) = machine.flush(0.0)
    assert again.address != send.address
    assert operation.outcome is None


def test_write_fails_over_from_a_node_that_is_shutting_down() -> None:
    machine = introduced()
    operation = put(b"k")
    (send,) = sent(machine, operation)
    refuse(machine, send, ShuttingDown("stopping"))
    (again,) = machine.flush(0.0)
    assert again.address != send.address
    answer(machine, again, ctx=b"c")
    assert operation.outcome == PutReply(b"c")


def test_former_member_triggers_a_refresh_and_its_replies_still_count() -> None:
    machine = introduced(((1, 2),))
    first, second = put(b"k"), put(b"l")
    refused, kept = *sent(machine, first), *sent(machine, second, now=0.01)
    refuse(machine, refused, ShuttingDown("it is no member any more"), now=1.5)
    frames = machine.flush(1.5)
    (asked,) = [send for send in frames if body(send)["op"] == "topology"]
    assert refused.address == kept.address == B
    answer(machine, asked, **{**topology(((0, 1),), (A, C)), "epoch": 2})
    machine.flush(1.6)
    assert second.outcome is None
    answer(machine, kept, ctx=b"c")
    assert second.outcome == PutReply(b"c")


def test_no_quorum_is_retried_once_on_another_node() -> None:
    machine = introduced()
    operation = put(b"k")
    (send,) = sent(machine, operation)
    refusal = NoQuorum("1 of 2", details={"required": 2, "alive": 1})
    refuse(machine, send, refusal)
    (again,) = machine.flush(0.0)
    assert again.address != send.address
    refuse(machine, again, refusal)
    assert isinstance(operation.outcome, NoQuorum)


@pytest.mark.parametrize(
    ("details", "now", "is_retried"),
    [({}, 3.5, True), ({}, 4.5, False), ({"sustained": True}, 1.0, True), ({"sustained": True}, 3.0, False)],
)
def test_late_refusal_is_retried_only_in_a_burst(details, now, is_retried) -> None:
    machine = direct(A)
    refuse(machine, sent(machine, put(b"k"))[0], Overloaded("busy", details={"retry_after_ms": 100, **details}), now)
    assert machine.busy == is_retried


def test_overloaded_honours_retry_after_and_limits_attempts() -> None:
    machine = direct(A)
    operation = put(b"k")
    sends, now = sent(machine, operation), 0.0
    for attempt in range(1, MAX_TRIES + 1):
        refuse(machine, sends[0], Overloaded("busy", details={"retry_after_ms": 100}), now)
        assert (operation.outcome is None) == (attempt < MAX_TRIES)
        assert machine.flush(now + 0.099) == []
        now += 0.1
        sends = machine.flush(now)
    assert isinstance(operation.outcome, Overloaded)
    assert not machine.busy


def test_full_cluster_costs_one_retry_per_second():
    machine, attempts = introduced(), []
    for now in (0.0, 0.1, 0.2, 1.1):
        machine.submit(operation := put(b"k"))
        attempts.append(0)
        while operation.outcome is None:
            (send,) = machine.flush(now)
            refuse(machine, send, ReadOnly("full"), now)
            attempts[-1] += 1
        assert isinstance(operation.outcome, ReadOnly)
    assert attempts == [2, 1, 1, 2]


def test_client_of_one_node_reports_a_full_disk_at_once():
    machine, operation = direct(A), put(b"k")
    refuse(machine, sent(machine, operation)[0], ReadOnly("full"))
    assert isinstance(operation.outcome, ReadOnly)


def test_write_to_a_full_node_waits_briefly_for_another_connection():
    machine = QuietMachine([A, B], routing="direct")
    up(machine, A)
    refuse(machine, sent(machine, put(b"k"))[0], ReadOnly("full"))
    assert machine.flush(0.1) == []
    up(machine, B)
    assert [send.address for send in machine.flush(0.3)] == [B]


@pytest.mark.parametrize("code", ["read_only", "overloaded", "stale_epoch"])
def test_retry_does_not_overwrite_a_later_put_of_the_same_batch(code):
    machine = introduced()
    first, second, third = put(b"k"), put(b"k"), put(b"k")
    (send,) = sent(machine, first, second, third)
    error = {"code": code, "message": "m", "definite": True}
    answer(machine, send, ctxs=[None, b"c", None], errors=[[0, error], [2, error]])
    assert (failure(first).code, second.outcome, third.outcome) == (code, PutReply(b"c"), None)


def test_indefinite_error_is_not_retried() -> None:
    machine = introduced()
    operation = put(b"k")
    (send,) = sent(machine, operation)
    refuse(machine, send, ShuttingDown("stopping", definite=False))
    assert machine.flush(0.0) == []
    assert isinstance(operation.outcome, ShuttingDown)


def test_retry_carries_the_remaining_deadline() -> None:
    machine = direct(A)
    (send,) = sent(machine, put(b"k"))
    refuse(machine, send, ShuttingDown("stopping"), 3.0)
    (again,) = machine.flush(3.0)
    assert body(again)["deadline_ms"] == 2000


@pytest.mark.parametrize("kind", ["put", "get"])
def test_unanswered_request_times_out_shortly_after_the_deadline(kind: str) -> None:
    machine = direct(A)
    operation = Operation(kind, RequestParams("default", 1000, NO_OPTIONS), b"k")
    (send,) = sent(machine, operation)
    machine.sweep(1.0 + MARGIN_SECONDS - 0.001)
    assert machine.busy
    machine.sweep(1.0 + MARGIN_SECONDS + 0.001)
    assert isinstance(operation.outcome, RequestTimeout)
    assert (failure(operation).definite, failure(operation).details["cause"]) == (False, "deadline")
    answer(machine, send, ctx=b"c")
    assert isinstance(operation.outcome, RequestTimeout)


def test_unsent_operation_fails_definitely() -> None:
    machine = QuietMachine([A, B])
    operation = put(b"k", deadline_ms=1000)
    assert sent(machine, operation) == []
    machine.sweep(1.001)
    assert isinstance(operation.outcome, Unreachable)
    assert failure(operation).definite
    assert A in str(operation.outcome)


def test_operations_wait_for_the_first_connection() -> None:
    machine = QuietMachine([A], routing="direct")
    assert sent(machine, get(b"k")) == []
    up(machine, A)
    assert len(machine.flush(1.0)) == 1


def test_closing_settles_everything() -> None:
    machine = direct(A)
    in_flight, unsent = put(b"a"), put(b"b")
    sent(machine, in_flight)
    machine.submit(unsent)
    machine.close()
    assert isinstance(in_flight.outcome, RequestTimeout)
    assert isinstance(unsent.outcome, Unreachable)
    assert not machine.busy


def test_operations_beyond_the_client_limit_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvbus.client.machine.state_machine.MAX_PENDING_OPERATIONS", 2)
    machine = direct(A)
    operations = [put(b"%d" % number) for number in range(3)]
    sent(machine, *operations)
    assert [isinstance(operation.outcome, Overloaded) for operation in operations] == [False, False, True]


def test_frames_beyond_the_in_flight_limit_wait_until_an_eighth_is_answered() -> None:
    machine = introduced(packing=False)
    operations = [put(b"%d" % number) for number in range(MAX_FRAMES_IN_FLIGHT + 3)]
    first = sent(machine, *operations)
    assert len(first) == MAX_FRAMES_IN_FLIGHT
    for send in first[: MAX_FRAMES_IN_FLIGHT // 8 - 1]:
        answer(machine, send, ctx=b"c")
    was_sendable = machine.sendable
    assert machine.flush(0.0) == []
    answer(machine, first[MAX_FRAMES_IN_FLIGHT // 8 - 1], ctx=b"c")
    assert (was_sendable, machine.sendable) == (False, True)
    assert [body(send)["key"] for send in machine.flush(0.0)] == [operations[n].key for n in (-3, -2, -1)]


def test_oversized_request_is_rejected_locally() -> None:
    machine = introduced()
    huge, small = put(b"huge", bytes(17 << 20)), put(b"small")
    assert [body(send)["key"] for send in sent(machine, huge, small)] == [b"small"]
    assert isinstance(huge.outcome, TooLarge)
    assert small.outcome is None


def test_timeout_behind_the_in_flight_limit_advises_issuing_fewer() -> None:
    machine = introduced(packing=False)
    last = put(b"last")
    sent(machine, *(put(b"%d" % number, deadline_ms=60_000) for number in range(MAX_FRAMES_IN_FLIGHT)), last)
    machine.sweep(6.0)
    assert failure(last).definite
    assert "issue fewer" in failure(last).message


def test_queued_operation_fails_as_overloaded_once_the_backlog_outlasts_its_deadline():
    machine = introduced(packing=False)
    late, patient = put(b"late"), put(b"patient", deadline_ms=60_000)
    sent(machine, *(put(b"%d" % number) for number in range(MAX_FRAMES_IN_FLIGHT)), late, patient)
    machine.sweep(2.4)
    assert late.outcome is None
    machine.sweep(2.6)
    assert (failure(late).code, patient.outcome) == ("overloaded", None)
    assert not isinstance(late.outcome, Unreachable)


def test_operations_queued_on_one_key_are_not_overloaded_if_no_node_is_up():
    machine, operations = QuietMachine([A]), [put(b"k"), get(b"k"), put(b"k")]
    machine.link_changed(A, LinkState.DOWN, 0.0)
    sent(machine, *operations)
    machine.sweep(6.0)
    machine.sweep(6.1)
    assert [failure(each).code for each in operations] == ["unreachable"] * 3


def test_burst_waits_longer_for_a_late_refusal():
    machine, burst = direct(A), [put(b"%d" % number) for number in range(2000)]
    first, *_ = sent(machine, *burst)
    machine.sweep(6.4)
    refuse(machine, first, Overloaded("busy"), 6.4)
    machine.sweep(6.6)
    assert (failure(burst[0]).code, failure(burst[-1]).code) == ("overloaded", "timeout")


def test_single_frames_of_a_packing_client_are_bounded_too() -> None:
    machine = introduced()
    params = RequestParams("default", 5000, (("ttl_ms", 1),))
    touches = [Operation("touch", params, b"%d" % n) for n in range(20_000)]
    first = sent(machine, *touches)
    assert len(first) == MAX_FRAMES_IN_FLIGHT
    for send in first:
        answer(machine, send, ctx=b"d")
    assert [body(send)["key"] for send in machine.flush(0.0)][:2] == [touch.key for touch in touches[8192:8194]]
