"""Both clients accept the same arguments and reject the same mistakes."""

from __future__ import annotations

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
