"""``AsyncClient.transact`` awaits and retries its function. Both clients reject a function that they cannot run."""

import asyncio

import pytest

from kvbus import AsyncClient, Client
from kvbus.client.replies import outcomes
from tests.fake_node import FakeNode, FakeStore


def test_an_async_function_runs_again_after_a_conflict(monkeypatch):
    conflict = {"ok": False, "error": {"code": "conflict", "message": "changed", "definite": True}}
    replies = [{"ok": True, "values": [b"1"], "rev": 5}, conflict, {"ok": True, "values": [b"2"], "rev": 6}]
    replies.append({"ok": True, "values": [], "revs": [], "rev": 7})
    sent = []

    async def answer(operations, turn):
        sent.append(dict(operations[0].params.options))
        return outcomes(operations[0].kind, 1, False, replies.pop(0))

    async def append(t):
        t.put("k", await t.get("k") + b"0")
        return await t.get("k")

    async def run(address):
        async with AsyncClient([address]) as client:
            monkeypatch.setattr(client, "_gather", answer)
            return await client.transact(append)

    with FakeNode(FakeStore()) as node:
        assert asyncio.run(run(node.address)) == b"20"
    assert sent[-1] == {"expect": ((b"k", 6),), "put": ((b"k", b"20", None),)}


def generator(t):
    yield t.put("k", "v")


async def async_generator(t):
    yield t.put("k", "v")


async def coroutine(t):
    t.put("k", "v")


async def missing_await(t):
    return coroutine(t)


@pytest.mark.parametrize("fn", [generator, async_generator, coroutine, lambda t: generator(t=t)])
def test_the_blocking_client_rejects_a_function_whose_body_would_not_run(fn):
    with FakeNode(FakeStore()) as node, Client([node.address]) as client, pytest.raises(TypeError, match="transact"):
        client.transact(fn)


@pytest.mark.parametrize("fn", [generator, async_generator, missing_await])
def test_the_asyncio_client_rejects_a_function_whose_body_would_not_run(fn):
    async def run(address):
        async with AsyncClient([address]) as client:
            await client.transact(fn)

    with FakeNode(FakeStore()) as node, pytest.raises(TypeError, match="transact"):
        asyncio.run(run(node.address))
