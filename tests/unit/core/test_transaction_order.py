"""A transaction waits as a unit for earlier operations on all its keys, in the node and in the clients."""

from random import Random

import pytest

from kvbus.client.api import requests
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import default_params
from kvbus.client.api.turn import Turn
from kvbus.client.machine.per_key_order import KeyOrders
from kvbus.core.authorization import Grant
from kvbus.core.tick import Effects
from kvbus.errors import Unauthorized
from kvbus.plugins import mode_plugin
from kvbus.ports.mode import Limits
from kvbus.wire.client_requests import RequestParser, ServedKeyspace
from tests.unit.core.manual_replies import ManualReplies

PARAMS = default_params("default", 5000)


def txn(*keys, **options):
    return requests.txn(Operation, PARAMS, None, None, keys, (), None, options)


def get(key):
    return requests.get(Operation, PARAMS, key, {})


def ids(started):
    return [call.id for columns in started for call in columns.calls]


def cp_node():
    manual = ManualReplies()
    manual.request_parser = RequestParser(
        {"default": ServedKeyspace("cp", "rev", mode_plugin("cp").operations)}, Limits(), manual.held
    )
    return manual


class NodeOrder:
    def __init__(self):
        self._manual = cp_node()

    def issue(self, number, uses):
        key, use = next(iter(uses.items()))
        if use in ("get", "put", "renewal"):
            fields = {"get": {}, "put": {"value": b""}, "renewal": {"op": "touch", "rev": 1, "ttl_ms": 1}}[use]
            return ids(self._manual.send({"id": number, "op": use, "key": key, **fields}))
        expect, delete = [[key, 1] for key in uses], [key for key in uses if uses[key] == "delete"]
        return ids(self._manual.send({"id": number, "op": "txn", "expect": expect, "delete": delete}))

    def finish(self, number):
        return ids(self._manual.answer(number))


class ClientOrder:
    def __init__(self):
        self._orders, self._operations = KeyOrders(), []

    def issue(self, number, uses):
        key, use = next(iter(uses.items()))
        if use in ("get", "put"):
            self._operations.append(Operation(use, PARAMS, key))
        else:
            delete = [key for key in uses if uses[key] == "delete"]
            self._operations.append(requests.txn(Operation, PARAMS, dict.fromkeys(uses, 1), None, delete, (), None, {}))
        return map(self._operations.index, self._orders.begin(self._operations[-1:], 0.0))

    def finish(self, number):
        return map(self._operations.index, self._orders.ended([self._operations[number]]))


def may_overlap(one, other, is_node):
    """A node also executes queued writes of the same kind together."""
    return (
        {one, other} <= {"check", "get"}
        or {one, other} == {"check", "renewal"}
        or (is_node and one == other != "delete")
    )


@pytest.mark.parametrize("new_order", [NodeOrder, ClientOrder])
def test_random_operations_overlap_only_if_their_order_does_not_matter(new_order):
    keys, is_node = [b"a", b"b", b"c"], new_order is NodeOrder
    for seed in range(100):
        rng, order, issued, running, finished = Random(seed), new_order(), [], [], set()
        while len(issued) < 30 or running:
            if len(issued) < 30 and (not running or rng.random() < 0.6):
                single = {rng.choice(keys): rng.choice(["get", "put", "renewal"][: 2 + is_node])}
                transaction = {
                    key: rng.choice(["check", "check", "delete"]) for key in rng.sample(keys, rng.randint(1, 2))
                }
                issued.append(rng.choice([single, transaction]))
                started = [*order.issue(len(issued) - 1, issued[-1])]
            else:
                finished.add(number := running.pop(rng.randrange(len(running))))
                started = [*order.finish(number)]
            running += started
            for number in started:
                for earlier in {*range(number)} - finished:
                    for key in issued[number].keys() & issued[earlier].keys():
                        assert may_overlap(issued[earlier][key], issued[number][key], is_node), seed
        assert len(finished) == len(issued), seed


@pytest.mark.parametrize("new_order", [NodeOrder, ClientOrder])
def test_fenced_transactions_run_together_and_the_release_waits_for_them(new_order):
    order, fenced = new_order(), [{b"lock": "check", key: "delete"} for key in (b"a", b"b", b"a")]
    started = [[*order.issue(*each)] for each in enumerate([*fenced, {b"lock": "get"}, {b"lock": "put"}])]
    assert started == [[0], [1], [], [3], []]
    assert [[*order.finish(number)] for number in (3, 1, 0, 2)] == [[], [], [2], [4]]


def test_a_node_runs_a_renewal_beside_the_transactions_of_its_fence():
    order, uses = NodeOrder(), ["check", "renewal", "check", "get", "renewal"]
    assert [order.issue(number, {b"lock": use}) for number, use in enumerate(uses)] == [[0], [1], [2], [], []]
    assert [order.finish(number) for number in (1, 3)] == [[3], [4]]


def test_a_node_releases_the_keys_of_a_transaction_that_waited_too_long():
    manual = cp_node()
    started = manual.send(
        {"id": 1, "op": "mget", "keys": [b"a", b"b"]},
        {"id": 2, "op": "txn", "delete": [b"c", b"a", b"b"], "deadline_ms": 100},
        {"id": 3, "op": "get", "key": b"c"},
        {"id": 4, "op": "txn", "delete": [b"b", b"c"]},
    )
    assert set(ids(started)) == {1}
    manual.held.expire(1.0, out := Effects())
    assert [(call.id, call.errors[0][1].code) for call in out.replies] == [(2, "overloaded")]
    assert ids(manual.began(manual.held.release(out.replies, 1.0))) == [3]
    assert ids(manual.answer(1)) == []
    assert ids(manual.answer(3)) == [4]


def test_a_client_releases_the_keys_of_a_transaction_that_waited_too_long():
    orders, first, late, behind, last = (
        KeyOrders(),
        txn("a", "b"),
        txn("c", "a", "b", deadline_ms=100),
        get("c"),
        txn("b", "c"),
    )
    assert orders.begin([first, late, behind, last], 0.0) == [first]
    assert orders.overdue(1.0) == [late]
    assert orders.ended([late]) == [behind]
    assert orders.ended([first]) == []
    assert orders.ended([behind]) == [last]


@pytest.mark.parametrize("has_timed_out", [False, True])
def test_a_transaction_behind_a_modify_holds_later_calls_on_its_other_keys(has_timed_out):
    orders, held, behind = KeyOrders(), txn("b", "a", deadline_ms=100), get("b")
    turn, later_turn = (Turn("modify", "default", [key], 5000) for key in (b"a", b"b"))
    turn.blocks_operations = later_turn.blocks_operations = True
    assert orders.begin([turn, held, behind, later_turn], 0.0) == []
    if has_timed_out:
        assert orders.overdue(1.0) == [held]
    else:
        turn.end()
        assert orders.end_turns(0.0) == [held]
    assert (orders.ended([held]), later_turn.outcome) == ([behind], None)
    assert (orders.ended([behind]), later_turn.outcome) == ([], True)


def test_the_role_read_permits_only_transactions_without_writes():
    reader = Grant("app", "read", ("shop",))
    reader.check("txn", {"ks": "shop", "get": [b"k"], "expect": [[b"k", 0]], "put": []})
    for fields in ({"ks": "shop", "put": [[b"k", b"v"]]}, {"ks": "shop", "delete": [b"k"]}, {"get": [b"k"]}):
        with pytest.raises(Unauthorized):
            reader.check("txn", fields)
    Grant("app", "write").check("txn", {"delete": [b"k"]})
