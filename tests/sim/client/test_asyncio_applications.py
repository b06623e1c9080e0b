"""Unchanged asyncio code runs against the simulated cluster of the fixture, in virtual time."""

import asyncio
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated

import anyio
import httpx
import pytest
import uvloop
from fastapi import Depends, FastAPI, HTTPException

from kvbus import AsyncClient, NoQuorum
from kvbus.errors import ConfigError
from kvbus.testing.harness import virtual_time
from kvbus.testing.harness.virtual_time import SimulationStalled

KEYSPACES = {"shop": {"mode": "cp", "placement": "one"}}
pytestmark = [pytest.mark.tier("nightly"), pytest.mark.kvbus(mode="sim", keyspaces=KEYSPACES)]


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.mark.asyncio
async def test_sleep_and_timeouts_use_the_clock_of_the_cluster(kvbus_cluster):
    started_at, loop_time = kvbus_cluster.now(), asyncio.get_running_loop().time()
    await asyncio.sleep(2)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(3), asyncio.TaskGroup() as group:
            sleeper = group.create_task(asyncio.sleep(3600))
    assert sleeper.cancelled()
    assert kvbus_cluster.now() == pytest.approx(started_at + 5, abs=1e-5)
    assert asyncio.get_running_loop().time() == pytest.approx(loop_time + 5, abs=1e-5)


@pytest.mark.anyio
@pytest.mark.parametrize("node", ["n1", None])
async def test_batches_transactions_watches_and_locks_work(kvbus_cluster, node):
    async def add_one(transaction):
        transaction.put("total", str(int(await transaction.get("total") or 0) + 1))

    async with AsyncClient.from_url(kvbus_cluster.url(node, keyspace="shop")) as client:
        assert type(client) is AsyncClient
        items = {f"item/{number}": b"%d" % number for number in range(600)}
        await client.put_many(items, raise_on_error=True)
        assert [each.value for each in await client.get_many(items)] == [*items.values()]
        async with client.lock("lock", ttl_ms=1000) as lock, client.watch("total") as changes:
            await asyncio.gather(*(client.transact(add_one) for _ in range(3)))
            assert await anext(change async for change in changes if change.values == [b"3"])
            assert not await lock.wait_lost(timeout_ms=3000)


@pytest.mark.anyio
async def test_cancel_scope_that_keeps_the_loop_busy_still_releases_a_lock(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        with anyio.move_on_after(1):
            async with client.lock("lock", ttl_ms=60_000):
                await anyio.sleep_forever()
        assert (await client.get("lock")).value is None


@pytest.mark.anyio
async def test_fastapi_service_is_unavailable_during_a_minute_of_network_partition(kvbus_cluster):
    app, client = FastAPI(), AsyncClient.from_url(kvbus_cluster.url("n1", keyspace="shop"))

    @app.post("/visits")
    async def visit(store: Annotated[AsyncClient, Depends(lambda: client)]):
        try:
            return await store.incr("visits")
        except NoQuorum:
            raise HTTPException(503) from None

    async with client, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as http:
        assert (await http.post("/visits")).json() == 1
        with kvbus_cluster.partition("n1 | n2,n3"):
            for _ in range(12):
                await asyncio.sleep(5)
                assert (await http.post("/visits")).status_code == 503
        kvbus_cluster.wait_converged()
        assert (await http.post("/visits")).json() == 2


def test_seed_decides_the_order_of_tasks_and_reproduces_the_run(kvbus_cluster_factory):
    async def run(seed):
        async def work(name):
            await asyncio.sleep(0.1)
            async with client.lock("lock", ttl_ms=1000):
                order.append(name)

        cluster, order = kvbus_cluster_factory(mode="sim", seed=seed, keyspaces=KEYSPACES), []
        async with cluster.async_client(keyspace="shop") as client:
            await client.ping()
            await asyncio.gather(*map(work, "abc"))
        return order[0], cluster.world.trace.hexdigest()

    runs = [asyncio.run(run(seed)) for seed in (1, 2, 3, 4, 1)]
    assert runs[0] == runs[-1]
    assert len({first for first, _ in runs}) > 1


@pytest.mark.anyio
@pytest.mark.parametrize("in_thread", [asyncio.to_thread, anyio.to_thread.run_sync])
async def test_virtual_time_stands_still_for_a_worker_thread(kvbus_cluster, in_thread):
    started_at = kvbus_cluster.now()
    async with asyncio.timeout(0.001):
        await in_thread(time.sleep, 0.02)
    assert kvbus_cluster.now() == started_at


async def wait_for_nothing(client):
    await asyncio.Event().wait()


async def wait_for_a_socket(client):
    first, second = socket.socketpair()
    with first, second:
        first.setblocking(False)
        await asyncio.get_running_loop().sock_recv(first, 1)


async def wait_for_a_change(client):
    async for _ in client.watch("never"):
        pass


async def spin(client):
    while True:
        await asyncio.sleep(0)


@pytest.mark.kvbus(mode="sim", time_limit_s=3)
@pytest.mark.parametrize(
    ("wait", "cause"),
    [
        (wait_for_nothing, "deadlocked"),
        (wait_for_a_socket, "waits for a real socket"),
        (wait_for_a_change, "after 3 virtual seconds"),
        (spin, "after 3 virtual seconds"),
    ],
)
def test_endless_wait_fails_and_names_its_cause_and_place(kvbus_cluster, monkeypatch, wait, cause):
    async def main():
        async with kvbus_cluster.async_client() as client:
            await client.ping()
            await wait(client)

    monkeypatch.setattr(virtual_time, "_REAL_WAIT_SECONDS", 0.1)
    with pytest.raises(SimulationStalled, match=f"(?s){cause}.*a task waits in {wait.__name__} at"):
        asyncio.run(main())


def test_thread_that_waits_for_the_cluster_is_named(kvbus_cluster, monkeypatch):
    async def main(pool):
        async with kvbus_cluster.async_client() as client:
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(pool, lambda: asyncio.run_coroutine_threadsafe(client.ping(), loop).result(5))

    monkeypatch.setattr(virtual_time, "_REAL_WAIT_SECONDS", 0.1)
    with ThreadPoolExecutor() as pool, pytest.raises(SimulationStalled, match="for a worker thread"):
        asyncio.run(main(pool))


@pytest.mark.asyncio
async def test_real_sockets_work_next_to_a_blocking_client(kvbus_cluster):
    loop, (first, second) = asyncio.get_running_loop(), socket.socketpair()
    with first, second:
        first.setblocking(False)
        loop.call_later(0.01, second.send, b"v")
        kvbus_cluster.client().put("k", await loop.sock_recv(first, 1))
    assert kvbus_cluster.client().get("k").value == b"v"


def test_loops_that_cannot_be_simulated_are_named(kvbus_cluster, kvbus_cluster_factory):
    async def ping(*clusters):
        for cluster in clusters:
            await cluster.async_client().ping()

    with pytest.raises(ConfigError, match="event loop of uvloop"):
        uvloop.run(ping(kvbus_cluster))
    with ThreadPoolExecutor() as pool, pytest.raises(ConfigError, match="in another thread"):
        pool.submit(asyncio.run, ping(kvbus_cluster)).result()
    with pytest.raises(ConfigError, match="only one simulated cluster"):
        asyncio.run(ping(kvbus_cluster, kvbus_cluster_factory(mode="sim")))


@pytest.mark.asyncio
@pytest.mark.kvbus(mode="sim", nodes=1)
async def test_calls_behind_a_modify_are_unreachable_while_no_node_runs(kvbus_cluster):
    kvbus_cluster.kill("n1")
    async with kvbus_cluster.async_client(deadline_ms=1000) as client:
        calls = [client.modify("cart", lambda values: b"1"), client.put("cart", "2"), client.get("cart")]
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert [error.code for error in errors] == ["unreachable"] * 3
