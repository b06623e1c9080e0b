"""A client serializes ``modify`` calls on the same key, and no call holds the key's lock forever."""

import asyncio
import os
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from kvbus.client import AsyncClient, Client
from kvbus.client.api.modify import Merge
from kvbus.errors import Conflict
from tests.fake_node import FakeNode


def add(found: list[bytes]) -> bytes:
    """Increment a counter, assuming that no other writer creates siblings."""
    return b"%d" % (sum(map(int, found)) + 1)


def append(number: int) -> Merge:
    return lambda found: b"".join([*found, b"%d," % number])


def fail(_: list[bytes]) -> bytes:
    raise KeyError("k")


def test_threads_that_share_a_client_do_not_conflict(node: FakeNode) -> None:
    with Client(node.address) as client, ThreadPoolExecutor(24) as threads:
        list(threads.map(lambda _: client.modify("k", add), range(240)))
        assert client.get("k").value == b"240"
    assert Counter(op for op, _ in node.frames)["put"] == 240


def test_tasks_that_share_a_client_change_a_key_in_the_order_of_their_calls(node: FakeNode) -> None:
    async def work() -> None:
        async with AsyncClient(node.address) as client:
            await asyncio.gather(*(client.modify("k", append(number)) for number in range(200)))
            assert (await client.get("k")).value == b"".join(b"%d," % number for number in range(200))

    asyncio.run(work())


def test_cancelled_or_failed_task_releases_the_key(node: FakeNode) -> None:
    async def work() -> None:
        async with AsyncClient(node.address) as client:
            tasks = [asyncio.create_task(client.modify("k", add)) for _ in range(6)]
            failing = asyncio.create_task(client.modify("k", fail))
            last = asyncio.create_task(client.modify("k", add))
            await asyncio.sleep(0)
            for number in (0, 1, 4):
                tasks[number].cancel()
            done = await asyncio.gather(*tasks, failing, last, return_exceptions=True)
            assert [type(outcome).__name__ for outcome in done if isinstance(outcome, BaseException)] == [
                *["CancelledError"] * 3,
                "KeyError",
            ]
            assert (await client.get("k")).value == b"4"

    asyncio.run(work())


def test_thread_that_times_out_waiting_for_the_key_writes_nothing(node: FakeNode) -> None:
    has_begun, may_end = Event(), Event()

    def slow(found: list[bytes]) -> bytes:
        has_begun.set()
        may_end.wait(30)
        return add(found)

    with Client(node.address) as client, ThreadPoolExecutor(1) as threads:
        first = threads.submit(client.modify, "k", slow)
        has_begun.wait(30)
        with pytest.raises(Conflict, match="through the same client"):
            client.modify("k", add, deadline_ms=50)
        client.modify("another", add)
        may_end.set()
        first.result()
        client.modify("k", add)
        assert client.get("k").value == b"2"


def test_task_that_times_out_waiting_for_the_key_writes_nothing(node: FakeNode) -> None:
    async def work() -> None:
        async with AsyncClient(node.address) as client:
            await client.ping()
            node.silent = True
            first = asyncio.create_task(client.modify("k", add, deadline_ms=60_000))
            await asyncio.sleep(0)
            with pytest.raises(Conflict, match="through the same client"):
                await client.modify("k", add, deadline_ms=50)
            first.cancel()

    asyncio.run(work())


def test_modify_is_reentrant_from_merge_functions_and_signal_handlers(node: FakeNode) -> None:
    with Client(node.address) as client:

        def modify_within(found: list[bytes]) -> bytes:
            client.modify("k", add)
            signal.raise_signal(signal.SIGUSR1)
            return add(found)

        previous = signal.signal(signal.SIGUSR1, lambda *_: client.modify("k", add))
        try:
            client.modify("k", modify_within)
        finally:
            signal.signal(signal.SIGUSR1, previous)
        assert client.get("k").values == [b"2", b"1"]


def test_child_forked_in_a_merge_function_does_not_wait_for_the_key(node: FakeNode) -> None:
    with Client(node.address) as client:

        def fork(found: list[bytes]) -> bytes:
            child = os.fork()
            if not child:
                code = 1
                try:
                    client.modify("k", add, deadline_ms=10_000)
                    code = 0
                finally:
                    os._exit(code)
            assert os.waitpid(child, 0)[1] == 0
            return add(found)

        client.modify("k", fork)
        client.modify("k", add)
