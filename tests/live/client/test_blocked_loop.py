"""``AsyncClient`` on an event loop that other callbacks keep busy."""

import asyncio
import time

from kvbus import AsyncClient
from tests.fake_node import FakeNode, FakeStore


def test_reply_that_arrives_during_a_long_callback_does_not_time_out():
    async def main(address):
        async with AsyncClient(address, routing="direct") as client:
            await client.put("warm", "v")
            reply = client.put("k", "v", deadline_ms=100)
            # The client's timer becomes due, so it runs after the request and the callback without a poll between them.
            time.sleep(0.05)
            asyncio.get_running_loop().call_soon(time.sleep, 0.6)
            return await reply

    with FakeNode(FakeStore()) as node:
        assert asyncio.run(main(node.address)).ctx
