"""Both clients accept the same arguments and reject the same mistakes."""

import asyncio

import pytest

from kvbus import AsyncClient, Client, Unreachable
from kvbus.client.api.member_id import MemberId
from tests.fake_node import FakeNode, FakeStore


def test_async_client_from_url_checks_the_expected_identity() -> None:
    async def ping(address: str, expected: dict[str, MemberId]) -> None:
        url = address.replace("tcp://", "kvbus://")
        async with AsyncClient.from_url(url, routing="direct", expected=expected) as client:
            await client.ping(deadline_ms=500 if expected else 5000)

    with FakeNode(FakeStore()) as node:
        asyncio.run(ping(node.address, {}))
        with pytest.raises(Unreachable, match="another-cluster"):
            asyncio.run(ping(node.address, {node.address: MemberId("another-cluster")}))


@pytest.mark.parametrize("text", ["abc", b"abc", "", b""])
@pytest.mark.parametrize("method", ["get_many", "delete_many", "put_many"])
def test_batch_rejects_a_single_string(method: str, text: str | bytes) -> None:
    async def call(address: str) -> None:
        async with AsyncClient(address) as client:
            await getattr(client, method)(text)

    message = rf"{method}\(\) takes .*, not a single {type(text).__name__}; .*{method.removesuffix('_many')}\(\)"
    with FakeNode(FakeStore()) as node, Client(node.address) as client:
        client.put("a", "1")
        with pytest.raises(TypeError, match=message):
            getattr(client, method)(text)
        with pytest.raises(TypeError, match=message):
            asyncio.run(call(node.address))
        assert client.get("a").value == b"1"
