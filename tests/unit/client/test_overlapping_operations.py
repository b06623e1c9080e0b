"""Two operations on one key are in flight together only if their order cannot matter, or one frame keeps it."""

from itertools import product
from random import Random

import pytest

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import RequestParams
from kvbus.client.machine.batching import Frame
from kvbus.client.machine.per_key_order import KeyOrders, _are_interchangeable


def operation(kind, **options):
    return Operation(kind, RequestParams("default", 5000, tuple(options.items())), b"key")


@pytest.mark.parametrize(
    ("first", "second", "overlap"),
    [
        (operation("get"), operation("get", r=3), True),
        (operation("get"), operation("delete"), False),
        (operation("incr", by=1), operation("incr", by=2), True),
        (operation("cas", rev=1), operation("cas", rev=1), True),
        (operation("touch", ttl_ms=1), operation("touch", ttl_ms=2), False),
        (operation("cas", rev=1), operation("cas", rev=2), False),
        (operation("update", add=(b"a",)), operation("update", add=(b"b",)), True),
        (operation("update", add=(b"a",)), operation("update", remove=(b"a",)), False),
        (operation("update", add=(b"a",)), operation("update", remove=(b"b",)), True),
        (operation("update", add=(b"a",)), operation("update", fields=((b"b", b"1"),)), False),
        (operation("update", fields=((b"a", b"1"),)), operation("update", fields=((b"b", b"2"),)), True),
        (operation("update", fields=((b"a", b"1"),)), operation("update", fields=((b"a", None),)), False),
        (operation("update", ttl_ms=1, add=(b"a",)), operation("update", ttl_ms=2, add=(b"a",)), False),
        (operation("update", fields=((b"a", b"1"),)), operation("update", fields=((b"a", b"2"),)), False),
    ],
)
def test_operations_are_interchangeable_only_if_both_orders_have_the_same_effect(first, second, overlap):
    assert _are_interchangeable(first, second, {}) is overlap


def test_change_of_a_field_waits_for_every_earlier_change_of_that_field():
    changes = [(b"a", b"0"), (b"b", b"1"), (b"c", b"2"), (b"b", b"3"), (b"c", b"4")]
    order, updates = KeyOrders(), [operation("update", fields=(each,)) for each in changes]
    assert order.begin(updates, 0.0) == updates[:1]
    assert [order.ended([each]) for each in updates[:3]] == [updates[1:3], [], updates[3:]]


def starts_in(order, kinds, newest_ends_first):
    """Run operations of these kinds, and return the positions of those that start at first and after each end."""
    operations = [operation("txn", expect=((b"key", 1),)) if kind == "check" else operation(kind) for kind in kinds]
    steps = [order.begin(operations, 0.0)]
    in_flight = list(steps[0])
    while in_flight:
        steps.append(order.ended([in_flight.pop(-1 if newest_ends_first else 0)]))
        in_flight += steps[-1]
    return [[operations.index(each) for each in step] for step in steps]


@pytest.mark.parametrize("newest_ends_first", [False, True])
def test_finished_transaction_does_not_change_the_order_of_later_operations(newest_ends_first):
    for kinds in product(["check", "get", "incr", "put"], repeat=4):
        used = KeyOrders()
        starts_in(used, ["check"], newest_ends_first)
        assert starts_in(used, kinds, newest_ends_first) == starts_in(KeyOrders(), kinds, newest_ends_first), kinds


class Call(Operation):
    """An operation that records its caller."""


def call(kind, caller=None, *, key=b"key", deadline_ms=5000, alone=False, **options):
    made = Call(kind, RequestParams("default", deadline_ms, tuple(options.items())), key, b"value")
    made.caller, made.alone = caller, alone
    return made


@pytest.mark.parametrize(
    ("queued", "takes_gets", "taken"),
    [
        ([call("get"), call("put"), call("get"), call("get"), call("put")], True, 5),
        ([call("put"), call("get"), call("put")], False, 1),
        ([call("get", "task"), call("put", "other task"), call("put", "task")], True, 3),
        ([call("get", r=3), call("put")], True, 0),
        ([call("get", deadline_ms=1000)], True, 0),
        ([call("get", deadline_ms=60_000)], True, 0),
        ([call("put", ttl_ms=1), call("put")], True, 0),
        ([call("put", alone=True), call("put")], True, 0),
        ([call("delete"), call("put")], True, 0),
    ],
)
def test_frame_takes_queued_operations_only_up_to_the_first_that_it_cannot_serve(queued, takes_gets, taken):
    order, frame = KeyOrders(), Frame(0)
    (first,) = order.begin([call("put"), *queued], 0.0)
    frame.add(first)
    order.add_queued_puts(frame, 100, takes_gets=takes_gets)
    in_frame = [each for put in frame.operations for each in (put, *(frame.gets or {}).get(put, ()))]
    assert in_frame == [first, *queued[:taken]]
    assert order.waiting() == len(queued) - taken


def test_puts_that_have_shared_a_frame_are_resent_one_after_the_other():
    order, frame = KeyOrders(), Frame(0)
    first, other_key, second, third = operations = [call("put"), call("put", key=b"other"), call("put"), call("put")]
    for put in order.begin(operations, 0.0):
        frame.add(put)
    order.add_queued_puts(frame, 100, takes_gets=False)
    assert frame.operations == operations
    assert order.requeue(frame.operations) == [first, other_key]
    assert [order.ended([each]) for each in (first, second)] == [[second], [third]]


def transaction(*keys):
    return call("txn", key=keys[0], expect=tuple((key, 1) for key in keys))


def test_transaction_waits_for_the_earlier_operations_on_all_its_keys():
    order, both = KeyOrders(), transaction(b"key", b"other")
    first, second = order.begin([call("put"), call("put", key=b"other"), both], 0.0)
    assert [order.ended([each]) for each in (first, second)] == [[], [both]]


@pytest.mark.parametrize("is_shed", [False, True], ids=["overdue", "shed"])
@pytest.mark.parametrize("is_transaction", [False, True])
def test_operation_that_has_failed_in_the_queue_is_never_sent(is_transaction, is_shed):
    order, queued = KeyOrders(), transaction(b"key", b"other") if is_transaction else call("put")
    first, second = order.begin([call("put"), call("put", key=b"other"), queued], 0.0)
    assert (order.shed_behind(first, 4.0) if is_shed else order.overdue(6.0)) == [queued]
    if is_transaction:
        assert order.ended([queued]) == []
    assert [order.ended([each]) for each in (first, second)] == [[], []]


def fenced(written, fences=(b"key",), **options):
    return call("txn", key=written, expect=tuple((key, 1) for key in fences), put=((written, b""),), **options)


def test_waiting_transaction_delays_no_call_that_shares_only_its_fence():
    order, get = KeyOrders(), call("get")
    draft, final, done = (fenced(key) for key in (b"data", b"data", b"done"))
    assert order.begin([draft, final, done, get], 0.0) == [draft, done, get]
    assert order.ended([draft]) == [final]


def random_call(rng):
    """Return an operation, with the keys that it writes and the keys that it uses."""
    deadline_ms = rng.choice([2000, 6000, 10**6, 10**6])
    key, *others = rng.sample([b"w", b"x", b"y", b"z", b"fence"], rng.randint(1, 3))
    if others:
        return fenced(key, others, deadline_ms=deadline_ms), ({key}, {key, *others})
    kind = rng.choice(["get", "get", "put"])
    return call(kind, key=key, deadline_ms=deadline_ms), ({key} if kind == "put" else set(), {key})


def test_random_calls_all_end_and_keep_their_order_if_one_writes_a_key_that_the_other_uses():
    for seed in range(300):
        rng, order = Random(seed), KeyOrders()
        keys = dict(random_call(rng) for _ in range(12))
        calls, sent, ended = [*keys], [], []
        unsubmitted = [*calls]
        for now in range(100):
            ready = order.begin(unsubmitted[:3], now)
            del unsubmitted[:3]
            ended += (overdue := order.overdue(now))
            ready += [each for failed in overdue if failed.kind == "txn" for each in order.ended([failed])]
            if in_flight := [each for each in sent if each not in ended]:
                ended.append(rng.choice(in_flight))
                ready += order.ended(ended[-1:])
            for each in ready:
                for earlier in calls[: calls.index(each)]:
                    (written, used), (earlier_written, earlier_used) = keys[each], keys[earlier]
                    if written & earlier_used or used & earlier_written:
                        assert earlier in ended, seed
                assert each not in (*sent, *ended), seed
                sent.append(each)
        assert sorted(ended, key=calls.index) == calls, seed
        assert not order._orders["default"].open, seed
