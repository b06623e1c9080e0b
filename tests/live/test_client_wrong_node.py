"""Somebody else takes a node's address while a client is connected: it gets nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from time import sleep

import pytest

from kvbus.client import AsyncClient, Client, Unreachable
from tests.fake_node import FakeNode, FakeStore


@pytest.fixture
def node() -> Generator[FakeNode]:
    with FakeNode(FakeStore(), cluster="ours") as served:
        yield served


@pytest.mark.parametrize("pause_seconds", [0.0, 0.2])
def test_a_client_that_did_nothing_meanwhile_sends_a_stranger_nothing(node: FakeNode, pause_seconds: float) -> None:
    with Client(node.address) as client:
        client.put("k", "v")
        node.stop()
        with FakeNode(FakeStore(), address=node.address, cluster="mine") as stranger:
            sleep(pause_seconds)
            with pytest.raises(Unreachable, match=r"'mine' answers there, not one of 'ours'"):
                client.put("k", "w", deadline_ms=500)
            assert (stranger.frames, stranger.store.writes) == ([], 0)
        with FakeNode(node.store, address=node.address, cluster="ours"):
            assert client.get("k").value == b"v"


def test_the_asyncio_client_does_the_same(node: FakeNode) -> None:
    async def work() -> None:
        async with AsyncClient(node.address) as client:
            await client.put("k", "v")
            await asyncio.to_thread(node.stop)
            with FakeNode(FakeStore(), address=node.address, cluster="mine") as stranger:
                with pytest.raises(Unreachable, match=r"'mine' answers there, not one of 'ours'"):
                    await client.put("k", "w", deadline_ms=500)
                assert (stranger.frames, stranger.store.writes) == ([], 0)
            with FakeNode(node.store, address=node.address, cluster="ours"):
                assert (await client.get("k")).value == b"v"

    asyncio.run(work())
