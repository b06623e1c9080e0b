"""A client sends no operations to a node of another cluster that takes over a known address."""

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
def test_idle_client_sends_nothing_to_a_node_of_another_cluster(node: FakeNode, pause_seconds: float) -> None:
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


def test_async_client_sends_nothing_to_a_node_of_another_cluster(node: FakeNode) -> None:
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
