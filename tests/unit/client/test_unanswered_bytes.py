"""A client limits the bytes that each node has not answered, and every operation that it holds back still completes."""

from collections import Counter
from random import Random

import pytest

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.machine.node_selection import LinkState
from kvbus.errors import ClientError, Overloaded
from tests.machine_steps import A, B, answer, body, direct, failure, get, introduced, put, refuse, sent, up

LIMIT, VALUE = 40_000, bytes(5000)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr("kvbus.client.machine.unanswered_bytes.MAX_UNANSWERED_BYTES", LIMIT)
    monkeypatch.setattr("kvbus.client.machine.unanswered_bytes._RESERVED_BYTES", len(VALUE))
    monkeypatch.setattr("kvbus.client.machine.batching.FRAME_BYTES", 2 * len(VALUE))


def large_puts(count, **options):
    return [put(b"%d" % number, VALUE, **options) for number in range(count)]


def keys_in(send):
    return body(send).get("keys") or [body(send)["key"]]


def acknowledge(machine, send):
    answer(machine, send, ctx=b"c", ctxs=[b"c"] * len(keys_in(send)))


def test_large_requests_wait_for_replies_and_keep_their_order():
    machine, puts = direct(A), large_puts(30)
    sends = sent(machine, *puts)
    assert (len(sends), machine.sendable) == (4, False)
    for send in sends:
        acknowledge(machine, send)
        sends += machine.flush(0.0) if machine.sendable else []
    assert [key for send in sends for key in keys_in(send)] == [each.key for each in puts]
    assert not machine.busy


def test_stalled_writes_hold_up_neither_small_requests_nor_other_flows():
    machine = direct(A)
    sent(machine, *large_puts(30))
    reads = [get(b"%01000d" % number) for number in range(3)]
    neighbour = Operation("put", RequestParams("other", 5000, NO_OPTIONS), b"k", VALUE)
    assert [body(send)["op"] for send in sent(machine, put(b"small"), *reads, neighbour)] == ["put", "mget", "put"]
    assert sent(machine, put(b"large", VALUE)) == []


def test_held_write_is_refused_once_a_reply_would_come_too_late():
    machine, puts, patient = direct(A), large_puts(10), put(b"patient", VALUE, deadline_ms=60_000)
    sent(machine, *puts, patient)
    machine.sweep(2.4)
    assert puts[-1].outcome is None
    machine.sweep(2.6)
    assert (failure(puts[-1]).code, failure(puts[-1]).definite, patient.outcome) == ("overloaded", True, None)
    assert [keys_in(send) for send in sent(machine, put(puts[-1].key), now=2.6)] == [[puts[-1].key]]


def test_held_writes_move_to_another_node_when_theirs_falls_silent():
    machine = introduced()
    (silent,) = {send.address for send in sent(machine, *large_puts(16, deadline_ms=60_000))}
    moved = []
    for step in range(1, 30):
        machine.sweep(step / 10)
        moved += [send for send in machine.flush(step / 10) if "keys" in body(send)]
        if moved:
            break
    assert len(moved) == 4
    assert silent not in {send.address for send in moved}


def test_closing_fails_the_held_writes_definitely():
    machine, puts = direct(A), large_puts(10)
    sent(machine, *puts)
    machine.close()
    assert [failure(each).definite for each in puts] == [False] * 8 + [True] * 2


def test_held_operations_count_as_pending(monkeypatch):
    monkeypatch.setattr("kvbus.client.machine.state_machine.MAX_PENDING_OPERATIONS", 10)
    machine, surplus = direct(A), put(b"surplus")
    sent(machine, *large_puts(10))
    sent(machine, surplus)
    assert failure(surplus).code == "overloaded"


@pytest.mark.parametrize("seed", range(10))
def test_any_sequence_of_events_keeps_the_limit_and_the_order_of_each_key(seed):
    random, machine, puts, in_flight, applied = Random(seed), direct(A, B), [], [], {}
    for step in range(100_000):
        now = step / 1000
        if len(puts) < 150 and random.random() < 0.2:
            for _ in range(random.choice((1, 20))):
                value = b"%05d" % len(puts) + bytes(random.choice((3000, 9000)))
                puts.append(put(b"%d" % random.randrange(40), value, deadline_ms=60_000))
                machine.submit(puts[-1])
        if in_flight and (event := random.random()) < 0.5:
            send = in_flight.pop(random.randrange(len(in_flight)))
            if event < 0.01:
                machine.link_changed(send.address, LinkState.DOWN, now)
                in_flight = [each for each in in_flight if each.address != send.address]
                up(machine, send.address)
            elif event < 0.05:
                refuse(machine, send, Overloaded("busy"), now)
            else:
                for key, value in zip(keys_in(send), body(send).get("values") or [body(send)["value"]], strict=True):
                    assert value > applied.get(key, b"")
                    applied[key] = value
                acknowledge(machine, send)
        if step % 25 == 0:
            machine.sweep(now)
        if machine.sendable:
            in_flight += [send for send in machine.flush(now) if body(send)["op"] in ("put", "mput")]
        unanswered = Counter()
        for send in in_flight:
            assert unanswered[send.address] < LIMIT
            unanswered[send.address] += len(send.body)
        if len(puts) >= 150 and not machine.busy:
            break
    assert all(each.outcome is not None for each in puts)
    assert sum(not isinstance(each.outcome, ClientError) for each in puts) > 75
    assert now < 30, "no operation has waited for its deadline"
