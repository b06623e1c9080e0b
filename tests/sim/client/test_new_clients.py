"""A client that is opened during a fault is as available as one that was opened before it."""

import asyncio

import pytest

from kvbus import AsyncClient
from kvbus.client.machine import watches
from kvbus.errors import UnknownKeyspace

pytestmark = [pytest.mark.tier("nightly"), pytest.mark.asyncio, pytest.mark.kvbus(mode="sim", keyspaces={"shop": "cp"})]
NEW_CLIENTS = 12
"""With so many, some client gets its first reply from the faulty node."""


async def watch(client):
    async with client.watch("key", initial=False):
        pass


async def find_keyspace(client):
    assert client.keyspace in (await client.hello())["keyspaces"]


CALLS = {
    "get": lambda client: client.get("key"),
    "put": lambda client: client.put("key", "value"),
    "watch": watch,
    "hello": find_keyspace,
}


async def call_once(cluster, call, keyspace="default", **options):
    """Open a client for one call, and return the seconds that the call has taken."""
    started_at = cluster.now()
    async with AsyncClient.from_url(cluster.url(keyspace=keyspace), **options) as client:
        await CALLS[call](client)
    return cluster.now() - started_at


@pytest.mark.parametrize(("fault", "call"), [("partition", "get"), ("partition", "put"), ("flap", "put")])
async def test_the_first_call_avoids_a_faulty_node(kvbus_cluster, fault, call):
    getattr(kvbus_cluster, fault)("n3 | n1,n2", **({"down_s": 2, "up_s": 1} if fault == "flap" else {}))
    kvbus_cluster.sleep(20)
    for _ in range(2 * NEW_CLIENTS):
        await call_once(kvbus_cluster, call, "shop")
        kvbus_cluster.sleep(0.7)


@pytest.mark.parametrize("call", CALLS)
async def test_an_isolated_node_cannot_deny_a_keyspace(kvbus_cluster, call):
    kvbus_cluster.partition("n1 | n2,n3")
    kvbus_cluster.sleep(4)
    kvbus_cluster.client("n2").admin("keyspace", {"name": "new", "mode": "ap"}, deadline_ms=15_000)
    kvbus_cluster.sleep(2)
    for _ in range(NEW_CLIENTS):
        await call_once(kvbus_cluster, call, "new")


@pytest.mark.parametrize("call", ["get", "put", "watch"])
@pytest.mark.parametrize("dead", [(), ("n2", "n3")], ids=["healthy", "last node"])
async def test_a_missing_keyspace_is_reported_promptly(kvbus_cluster, call, dead):
    for name in dead:
        kvbus_cluster.kill(name)
    kvbus_cluster.sleep(3)
    started_at = kvbus_cluster.now()
    with pytest.raises(UnknownKeyspace):
        await call_once(kvbus_cluster, call, "typo")
    assert kvbus_cluster.now() - started_at < 0.6


async def test_the_first_write_in_a_healthy_cluster_waits_for_no_timer(kvbus_cluster):
    assert await call_once(kvbus_cluster, "put") < 0.2


async def test_the_first_write_does_not_wait_for_a_node_that_the_others_accuse(kvbus_cluster):
    kvbus_cluster.hang("n3")
    kvbus_cluster.sleep(10)
    async with AsyncClient.from_url(kvbus_cluster.url()) as client:
        await client.ping()
        started_at = kvbus_cluster.now()
        await client.put("key", "value")
        assert kvbus_cluster.now() - started_at < 0.1


async def test_the_first_write_waits_only_briefly_for_a_hung_node(kvbus_cluster):
    kvbus_cluster.hang("n3")
    kvbus_cluster.sleep(10)
    assert await call_once(kvbus_cluster, "put") < 0.6
    await call_once(kvbus_cluster, "put", deadline_ms=240)


@pytest.mark.parametrize(("age", "deadline_ms"), [(0, 20), (0.4, 5000)], ids=["short deadline", "older client"])
async def test_a_call_is_sent_at_once_if_it_cannot_or_need_not_wait(kvbus_cluster, age, deadline_ms):
    kvbus_cluster.hang("n2")
    kvbus_cluster.hang("n3")
    async with AsyncClient.from_url(kvbus_cluster.url()) as client:
        await client.ping()
        await asyncio.sleep(0.05 + age)
        started_at = kvbus_cluster.now()
        await client.hello(deadline_ms=deadline_ms)
        assert kvbus_cluster.now() - started_at < 0.015


async def test_a_watch_that_waits_for_other_watches_keeps_its_time_to_start(kvbus_cluster, monkeypatch):
    async def start(number):
        async with client.watch(f"{number}/"):
            return kvbus_cluster.now()

    monkeypatch.setattr(watches, "_MAX_NEW_FEEDS", 1)
    kvbus_cluster.delay("* -> *", ms=100)
    async with AsyncClient.from_url(kvbus_cluster.url()) as client:
        times = await asyncio.gather(*map(start, range(40)))
    assert max(times) - min(times) > client.deadline_ms / 1000
