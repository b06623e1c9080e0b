"""Closing a client while operations are in flight."""

import asyncio

from kvbus.client import AsyncClient, Unreachable


def test_close_gives_every_operation_of_a_chunked_batch_an_outcome() -> None:
    async def work() -> None:
        client = AsyncClient("tcp://127.0.0.1:9")
        items = [(b"%d" % number, b"v") for number in range(17_000)]
        under_way = asyncio.ensure_future(client.put_many(items, raise_on_error=False))
        await asyncio.sleep(0)
        await client.close()
        replies = await asyncio.wait_for(under_way, 10)
        assert [type(reply) for reply in replies] == [Unreachable] * 17_000

    asyncio.run(work())
