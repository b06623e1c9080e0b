"""Every call of the asyncio client starts at once and keeps its place in the per-key order."""

import asyncio
from threading import Thread
from unittest.mock import AsyncMock, create_autospec

import pytest

from kvbus import AsyncClient, Overloaded, PutReply, Unreachable
from kvbus.client.api.batch_errors import CHUNK

FILLER = [(b"%d" % number, b"v") for number in range(CHUNK)]


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request, node):
    """Return a function that runs ``work(client)`` in one of the event loops."""

    async def with_client(work) -> None:
        async with AsyncClient(node.address, deadline_ms=30_000) as client:
            await work(client)

    return lambda work: pytest.importorskip(request.param).run(with_client(work))


def append(suffix: bytes):
    return lambda found: b"".join([*found, suffix])


def test_calls_take_effect_in_call_order_whenever_they_are_awaited(run) -> None:
    async def work(client: AsyncClient) -> None:
        calls = [
            client.put_many({"k": "a"}),
            client.get("k"),
            client.modify("k", append(b"b")),
            client.get_many(["k"]),
            client.put("k", "c"),
            client.modify("k", append(b"d")),
            client.touch("k", 60_000),
            client.get("k"),
            client.delete_many(["k"]),
            client.touch("k", 60_000),
            client.put("k", "e"),
        ]
        results = [await call for call in reversed(calls)][::-1]
        assert [results[1].value, results[3][0].value, results[7].value] == [b"a", b"ab", b"cd"]
        assert (results[6], results[9]) == (True, False)
        assert (await client.get("k")).value == b"e"

    run(work)


def test_later_chunks_of_a_batch_keep_their_place(run) -> None:
    async def work(client: AsyncClient) -> None:
        earlier = client.modify("i", append(b"earlier"))
        batch = client.put_many([*FILLER, ("i", "batch"), ("j", "1"), ("j", "2"), ("k", "batch"), ("l", "batch")])
        later = client.modify("j", append(b"3")), client.put("k", "later"), client.get("l")
        assert (await asyncio.gather(*later))[2].value == b"batch"
        assert {type(reply) for reply in [await earlier, *await batch]} == {PutReply}
        assert [reply.value for reply in await client.get_many(["i", "j", "k"])] == [b"batch", b"23", b"later"]

    run(work)


def test_node_requests_start_without_being_awaited(run) -> None:
    async def work(client: AsyncClient) -> None:
        calls = [client.ping(), client.hello(), client.topology(), client.stats()]
        done, _ = await asyncio.wait(calls)
        assert [call.exception() for call in done] == [None] * 4

    run(work)


def test_cancelled_calls_release_their_keys(run) -> None:
    async def work(client: AsyncClient) -> None:
        calls = client.modify("j", append(b"x")), client.put_many([*FILLER, ("k", "v")])
        read = client.get("j")
        calls[0].cancel()
        task = asyncio.create_task(calls[1])
        task.cancel()
        assert (await read).value is None
        assert (await client.get("k")).value is None
        assert task.cancelled()

    run(work)


def test_operation_behind_modify_fails_at_its_deadline_or_when_the_client_closes(run, node) -> None:
    async def work(client: AsyncClient) -> None:
        await client.ping()
        node.silent = True
        first, last = client.modify("k", append(b"x")), client.put("k", "last")
        with pytest.raises(Overloaded):
            await client.put("k", "v", deadline_ms=50)
        assert not first.done()
        batch = client.put_many([*FILLER, ("j", "v")], raise_on_error=False)
        await client.close()
        assert "closed before the request was sent" in str((await batch)[-1])
        with pytest.raises(Unreachable, match="closed before the request was sent"):
            await last
        await asyncio.gather(first, return_exceptions=True)

    run(work)


def test_calls_work_with_tasks_and_raise_when_awaited(run) -> None:
    async def work(client: AsyncClient) -> None:
        async with asyncio.TaskGroup() as group:
            tasks = group.create_task(client.put_many({"k": "v"})), group.create_task(client.touch("k", 60_000))
        assert tasks[1].result() is True
        found = await asyncio.gather(client.get_many([1]), client.get_many([]), return_exceptions=True)
        assert (type(found[0]), found[1]) == (TypeError, [])
        assert (await asyncio.wait_for(client.get_many(["k"]), 30))[0].value == b"v"

    run(work)


def test_call_outside_a_loop_can_be_passed_to_asyncio_run(node) -> None:
    client = AsyncClient(node.address)
    (reply,) = asyncio.run(client.put_many({"k": "v"}))
    assert isinstance(reply, PutReply)
    asyncio.run(client.close())


def test_call_from_another_thread_can_be_passed_to_the_clients_loop(node) -> None:
    client, loop = AsyncClient(node.address), asyncio.new_event_loop()
    thread = Thread(target=loop.run_forever)
    thread.start()

    async def from_another_loop():
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(client.get_many(["k"]), loop))

    try:
        asyncio.run_coroutine_threadsafe(client.put_many({"k": "v"}), loop).result(30)
        assert asyncio.run(from_another_loop())[0].value == b"v"
    finally:
        asyncio.run_coroutine_threadsafe(client.close(), loop).result(30)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def test_mocks_of_the_client_have_awaitable_methods() -> None:
    assert isinstance(create_autospec(AsyncClient, instance=True).put_many, AsyncMock)
