"""The order in which a client's calls get their turns, and the bounds of their waits."""

from contextvars import Context

import pytest

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import default_params
from kvbus.client.api.turn import Turn
from kvbus.client.machine.batching import Frame
from kvbus.client.machine.per_key_order import KeyOrders
from kvbus.client.machine.state_machine import ClientMachine
from kvbus.client.machine.turns import TurnLines


def turn(keys, kind="transact", *, wait_seconds=9, blocks=False):
    made = Turn(kind, "default", [key.encode() for key in keys], wait_seconds * 10_000 / 9)
    made.blocks_operations = blocks
    return made


class Call(Operation):
    """An operation that records its caller."""


def put(caller=None):
    made = Call("put", default_params("default", 5000), b"a", b"value")
    made.caller = caller
    return made


def end(orders, ended, now=1.0, *, has_committed=True):
    ended.has_committed = has_committed
    ended.end()
    return orders.end_turns(now)


def outcomes(turns):
    return [each.outcome for each in turns]


def test_turns_start_in_order_on_each_key_and_delay_no_operation():
    orders, turns, plain = KeyOrders(), [turn("a"), turn("ab"), turn("b"), turn("c"), turn("a", "modify")], put()
    assert orders.begin([*turns, plain], 0.0) == [plain]
    assert outcomes(turns) == [False, None, None, False, False]
    end(orders, turns[0])
    assert outcomes(turns[1:3]) == [True, None]
    end(orders, turns[1])
    assert (turns[2].outcome, orders.awaits_turns) == (True, False)


def test_turn_whose_end_was_never_reported_does_not_hold_its_line():
    lines, first, second = TurnLines(), turn("a", "modify"), turn("a", "modify")
    lines.join(first, 0.0)
    lines.join(second, 0.0)
    first.has_ended, second.deadline = True, 9.0
    assert lines.overdue(1.0) == []
    assert second.outcome is True


def test_turn_that_ended_before_the_next_one_came_has_not_delayed_it():
    orders, first, second = KeyOrders(), turn("a"), turn("a")
    orders.begin([first], 0.0)
    assert not first.end()
    orders.begin([second], 1.0)
    orders.end_turns(1.0)
    assert second.outcome is False


@pytest.mark.parametrize("blocks", [False, True])
@pytest.mark.parametrize("ending", ["before its admission", "while it waits", "at its deadline"])
def test_abandoned_turn_never_starts(blocks, ending):
    orders = KeyOrders()
    first, abandoned, last = (turn("a", "modify", wait_seconds=each, blocks=blocks) for each in (9, 1, 9))
    if ending == "before its admission":
        abandoned.end()
    orders.begin([first, abandoned, last], 0.0)
    if ending == "at its deadline":
        machine = ClientMachine(["tcp://127.0.0.1:1"])
        machine._key_orders = orders
        machine.sweep(2.0)
        assert abandoned.outcome.definite
    end(orders, abandoned, 2.0)
    assert last.outcome is None
    end(orders, first, 3.0)
    assert (isinstance(abandoned.outcome, bool), last.outcome) == (False, True)


def test_transaction_takes_the_turn_if_the_line_has_stood_still_for_as_long_as_it_has_left():
    orders = KeyOrders()
    slow, patient, quick, beside = turns = [turn("ab"), turn("a", wait_seconds=90), turn("a"), turn("b")]
    orders.begin(turns, 0.0)
    assert (orders.overdue(4.4), quick.outcome) == ([], None)
    assert (orders.overdue(4.6), outcomes([patient, quick, beside])) == ([], [None, True, True])
    assert (slow.has_ended, quick.has_ended, beside.has_ended) == (True, False, False)
    end(orders, slow, 5.0)
    assert patient.outcome is None
    end(orders, quick, 5.0)
    assert patient.outcome is True


def test_transaction_that_is_about_to_expire_leaves_the_turn_to_a_recent_holder():
    orders, turns = KeyOrders(), [turn("a") for _ in range(3)]
    orders.begin(turns, 0.0)
    end(orders, turns[0], 6.5)
    assert (orders.overdue(8.7), turns[2].outcome) == ([], None)
    assert (orders.overdue(8.8), turns[2].outcome) == ([], True)


def test_transaction_keeps_its_place_in_a_line_that_moves():
    orders, turns = KeyOrders(), [turn("a") for _ in range(3)]
    orders.begin(turns, 0.0)
    end(orders, turns[0], 4.0)
    assert (orders.overdue(6.0), turns[2].outcome) == ([], None)


@pytest.mark.parametrize(
    ("kind", "keys", "expected"),
    [("transact", "a", [None, True]), ("transact", "ab", [True, None]), ("modify", "a", [True, None])],
)
def test_newest_transaction_follows_one_that_has_not_committed_if_its_keys_are_free(kind, keys, expected):
    orders, turns = KeyOrders(), [turn("b"), turn("a", kind), turn("a", kind), turn(keys, kind)]
    orders.begin(turns, 0.0)
    end(orders, turns[1], has_committed=False)
    assert outcomes(turns[2:]) == expected


def test_modify_never_loses_its_turn():
    orders, slow, quick = KeyOrders(), turn("a", "modify"), turn("a", "modify")
    orders.begin([slow, quick], 0.0)
    assert (orders.overdue(8.9), orders.overdue(9.1), slow.has_ended) == ([], [quick], False)


def test_blocking_turn_lets_only_its_own_operations_pass_and_outlasts_them():
    orders, modify, frame = KeyOrders(), turn("a", "modify", blocks=True), Frame(0)
    later, own = put(), put(modify)
    assert orders.begin([modify, later, own], 0.0) == [own]
    frame.add(own)
    orders.add_queued_puts(frame, 100, takes_gets=True)
    assert (frame.operations, end(orders, modify), orders.ended([own])) == ([own], [], [later])


def test_only_a_call_inside_a_turn_of_the_same_kind_and_client_takes_none():
    def check():
        outer, client, other = turn("a"), object(), object()
        assert outer.enter(client)
        assert not turn("b").enter(client)
        assert turn("a", "modify").enter(client)
        assert turn("a").enter(other)
        outer.end()
        assert turn("a").enter(client)

    Context().run(check)
