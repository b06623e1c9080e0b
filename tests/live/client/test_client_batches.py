"""Both clients raise the error of a batch or return it, and a long batch ends early if no node responds."""

import asyncio

import pytest

from kvbus import AsyncClient, Client, PutReply, Unreachable
from kvbus.errors import BadRequest, ClientError
from tests.fake_node import FakeNode, FakeStore


@pytest.mark.parametrize("method", ["get_many", "delete_many"])
def test_a_batch_raises_its_error_unless_the_caller_asks_for_the_list(method: str) -> None:
    async def call(address: str, **options: object) -> list[object]:
        async with AsyncClient(address) as client:
            return await getattr(client, method)(["a", ""], **options)

    with FakeNode(FakeStore()) as node, Client(node.address) as client:
        for batch in (
            lambda **options: getattr(client, method)(["a", ""], **options),
            lambda **options: asyncio.run(call(node.address, **options)),
        ):
            with pytest.raises(BadRequest) as raised:
                batch()
            for results in (raised.value.results, batch(raise_on_error=False)):
                assert [isinstance(each, BadRequest) for each in results] == [False, True]


def test_chunks_of_a_large_batch_do_not_time_out_one_by_one() -> None:
    items = [(b"%d" % number, b"v") for number in range(20_000)]

    async def put(address: str) -> list[PutReply | ClientError]:
        async with AsyncClient(address, deadline_ms=200) as client:
            return await client.put_many(items, raise_on_error=False)

    with FakeNode(FakeStore()) as node, Client(node.address, deadline_ms=200) as client:
        node.silent = True
        for first, *_, last in (client.put_many(items, raise_on_error=False), asyncio.run(put(node.address))):
            assert isinstance(first, ClientError)
            assert isinstance(last, Unreachable)
