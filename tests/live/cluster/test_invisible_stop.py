"""Graceful stops fail no write of remote clients that write about once per second."""

import asyncio
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from itertools import count

import pytest
from redis import RedisError
from redis.asyncio import Redis

from kvbus import AsyncClient, Client, ClientError
from kvbus.client.transport import sockets
from kvbus.client.transport.connection import DealerConnection
from kvbus.gateway.server import running
from kvbus.gateway.settings import Address, Settings
from kvbus.runtime.open_files import raise_open_files_limit
from tests.live import delaying_relay, redis_gateway

CLIENTS_PER_MODE, PERIOD_SECONDS, DELAY_SECONDS = 40, 1.0, 0.015
KEYSPACES = ("cache", "bank")


@pytest.fixture
def cluster(kvbus_cluster, monkeypatch):
    """Return the cluster, and send all connections of this process's clients through delaying relays."""
    raise_open_files_limit()
    kvbus_cluster.client(keyspace="bank").put_many({f"{number}": "v" for number in range(100)}, raise_on_error=True)
    command = [sys.executable, delaying_relay.__file__, str(DELAY_SECONDS), *kvbus_cluster.addresses]
    with redis_gateway.running(command) as process:
        relays = {address: process.stdout.readline().strip() for address in kvbus_cluster.addresses}

        def connect(context, address, endpoint, *arguments):
            return DealerConnection(context, address, relays[address], *arguments)

        monkeypatch.setattr(sockets, "DealerConnection", connect)
        yield kvbus_cluster


async def open_writer(stack, addresses, keyspace, number, threads):
    """Return a function that writes a key. The writers differ in their kind of client and in their routing."""
    routing = "direct" if number // 4 % 2 else "topology"
    if number % 20 == 3:
        settings = Settings(addresses, redis=Address("127.0.0.1", 0), databases={0: keyspace}, routing=routing)
        listeners = await stack.enter_async_context(running(settings))
        redis = await stack.enter_async_context(Redis(host="127.0.0.1", port=listeners["redis"].port, retry=None))
        return lambda key: redis.set(key, "v")
    if number % 2:
        client = await stack.enter_async_context(AsyncClient(addresses, keyspace=keyspace, routing=routing))
        return partial(client.put, value="v")
    blocking = stack.enter_context(Client(addresses, keyspace=keyspace, routing=routing))
    return lambda key: asyncio.get_running_loop().run_in_executor(threads, blocking.put, key, "v")


async def write_during_stops(cluster, stops):
    outcomes, is_done = Counter(), asyncio.Event()

    async def keep_writing(write, number):
        await asyncio.sleep(number * PERIOD_SECONDS / CLIENTS_PER_MODE)
        for turn in count():
            if is_done.is_set():
                return
            try:
                await write(f"{number}-{turn}")
                outcomes["ok"] += 1
            except (ClientError, RedisError) as error:
                outcomes[repr(error)] += 1
            await asyncio.sleep(PERIOD_SECONDS)

    async with AsyncExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(CLIENTS_PER_MODE))
        writers = [
            keep_writing(await open_writer(stack, cluster.addresses, keyspace, number, threads), number)
            for keyspace in KEYSPACES
            for number in range(CLIENTS_PER_MODE)
        ]
        writing = asyncio.gather(*writers)
        try:
            for stop in range(stops):
                await asyncio.sleep(4)
                await asyncio.to_thread(cluster.restart, cluster.names[stop % 3])
        finally:
            is_done.set()
            await writing
    return outcomes


@pytest.mark.timeout(600)
@pytest.mark.parametrize("stops", [pytest.param(3, marks=pytest.mark.slow), pytest.param(30, marks=pytest.mark.long)])
@pytest.mark.kvbus(mode="real", keyspaces={"cache": {"conflicts": "newest"}, "bank": "cp"})
def test_graceful_stops_fail_no_write(cluster, stops):
    outcomes = asyncio.run(write_during_stops(cluster, stops))
    print(dict(outcomes))
    assert list(outcomes) == ["ok"]
