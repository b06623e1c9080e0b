"""A transaction waits as a unit for earlier operations on all its keys, in the node and in the clients."""

import asyncio
from types import SimpleNamespace

import pytest

from kvbus.client.aio.call_order import CallOrder
from kvbus.client.api import requests
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import default_params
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


def test_a_node_releases_the_keys_of_a_transaction_that_waited_too_long():
    manual = ManualReplies()
    manual.request_parser = RequestParser(
        {"default": ServedKeyspace("cp", "rev", mode_plugin("cp").operations)}, Limits(), manual.held
    )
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


@pytest.mark.parametrize("ending", ["turn ends", "timeout", "close"])
def test_a_transaction_behind_a_modify_holds_later_calls_on_its_other_keys(ending):
    async def run():
        sent, loop = [], asyncio.get_running_loop()
        order, turn, later_turn = (
            CallOrder(SimpleNamespace(submit=sent.append, links=SimpleNamespace(any_up=True)), loop.time),
            loop.create_future(),
            loop.create_future(),
        )
        held, behind = txn("b", "a", deadline_ms=1 if ending == "timeout" else 5000), get("b")
        assert order.join(("default", b"a"), turn)
        order.submit(held)
        order.submit(behind)
        assert not order.join(("default", b"b"), later_turn)
        assert sent == []
        if ending == "turn ends":
            order.leave(("default", b"a"), turn)
        elif ending == "close":
            order.close()
        await later_turn
        assert sent == {"turn ends": [held, behind], "timeout": [behind], "close": []}[ending]

    asyncio.run(run())


def test_the_role_read_permits_only_transactions_without_writes():
    reader = Grant("app", "read", ("shop",))
    reader.check("txn", {"ks": "shop", "get": [b"k"], "expect": [[b"k", 0]], "put": []})
    for fields in ({"ks": "shop", "put": [[b"k", b"v"]]}, {"ks": "shop", "delete": [b"k"]}, {"get": [b"k"]}):
        with pytest.raises(Unauthorized):
            reader.check("txn", fields)
    Grant("app", "write").check("txn", {"delete": [b"k"]})
