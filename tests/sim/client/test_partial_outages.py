"""Watches and mirrors while only some partitions are available. The tests accept ``--kvbus-seeds``."""

import asyncio
import random
from contextlib import suppress
from itertools import count

import pytest

from kvbus import ClientError, NoQuorum
from kvbus.node.watch import handler

KEYSPACES = {"shop": {"mode": "cp", "placement": "tags"}, "strict": {"mode": "ap", "availability": "quorum"}}
pytestmark = [
    pytest.mark.tier("nightly"),
    pytest.mark.asyncio,
    pytest.mark.kvbus(mode="sim", nodes=5, keyspaces=KEYSPACES),
]
KEYS = [f"tenant{number}" for number in range(30)]
SETTLE_SECONDS = 8
HEALTHY_AGE_MS = 2000


async def write_available(numbers, value):
    replies = await asyncio.gather(*(numbers.put(key, value) for key in KEYS), return_exceptions=True)
    return [key for key, reply in zip(KEYS, replies, strict=True) if not isinstance(reply, Exception)]


def kill_two(cluster):
    """Kill two random nodes. Most pairs are the majority of some partitions."""
    names = random.sample(["n1", "n2", "n3", "n4", "n5"], 2)
    for name in names:
        cluster.kill(name)
    return names


@pytest.mark.parametrize(("keyspace", "nodes"), [("shop", "current"), ("shop", "older"), ("strict", "current")])
async def test_available_keys_stay_current_and_the_age_is_that_of_the_others(
    kvbus_cluster, monkeypatch, keyspace, nodes
):
    if nodes == "older":
        monkeypatch.setattr(handler, "_no_leader", lambda _: NoQuorum("no leader", details={"cause": "no_leader"}))
    async with kvbus_cluster.async_client(keyspace=keyspace) as client:
        numbers = client.collection("n/", int, hash_tag=True, merge=max)
        await write_available(numbers, 0)
        async with numbers.mirror() as mirror:
            killed = kill_two(kvbus_cluster)
            await asyncio.sleep(SETTLE_SECONDS)
            available = await write_available(numbers, 1)
            for value in range(2, 6):
                await numbers.put_many(dict.fromkeys(available, value))
                await asyncio.sleep(0.3)
                assert {mirror[key] for key in available} == {value}
            # One replica of an AP keyspace is enough for a watch.
            assert available == KEYS or keyspace == "strict" or mirror.age_ms > SETTLE_SECONDS * 1000 - HEALTHY_AGE_MS
            for name in killed:
                kvbus_cluster.start(name)
            await asyncio.sleep(SETTLE_SECONDS)
            assert await write_available(numbers, 9) == KEYS
            await asyncio.sleep(0.3)
            assert (mirror == dict.fromkeys(KEYS, 9), mirror.age_ms < HEALTHY_AGE_MS) == (True, True)


@pytest.fixture
def leaderless(monkeypatch):
    """A mask of the partitions that watches find without a leader, although all nodes are up."""
    masks, original = [0], handler.WatchHandler._leaderless
    monkeypatch.setattr(handler.WatchHandler, "_leaderless", lambda *arguments: original(*arguments) | masks[0])
    return masks


async def test_a_mirror_needs_exactly_the_partitions_of_its_prefix(kvbus_cluster, leaderless):
    async def starts(parts):
        with suppress(NoQuorum):
            async with asyncio.timeout(SETTLE_SECONDS), numbers.mirror(parts) as mirror:
                return len(mirror) == 1
        return False

    async with kvbus_cluster.async_client(keyspace="shop") as client:
        numbers = client.collection("n/", int, hash_tag=True)
        await numbers.put_many({(key, 1): 0 for key in KEYS})
        async with numbers.mirror() as whole:
            leaderless[0] = 0b1111
            started = await asyncio.gather(starts(()), *(starts((key,)) for key in KEYS))
            assert (started[0], {*started[1:]}) == (False, {False, True})
            await numbers.put_many({(key, 1): 1 for key in KEYS})
            await asyncio.sleep(0.3)
            assert [whole[key, 1] == 1 for key in KEYS] == started[1:]


async def test_a_watch_without_initial_values_skips_those_of_a_late_partition(kvbus_cluster, leaderless):
    async def first_change():
        async with numbers.watch(initial=False, wait_for_cluster=True) as changes:
            await numbers.put("new", 1)
            return await anext(change.key async for change in changes if change.key)

    async with kvbus_cluster.async_client(keyspace="shop") as client:
        numbers = client.collection("n/", int)
        await write_available(numbers, 0)
        watching = asyncio.create_task(first_change())
        for leaderless[0] in (0b1111, 0b1111_1111, 0):
            assert not watching.done()
            await asyncio.sleep(4)
        assert await watching == "new"


async def test_a_mirror_has_every_write_that_is_older_than_its_age(kvbus_cluster):
    async def write():
        # Each key is written once, because a write that has timed out may still replace a later one.
        for key in map(str, count()):
            with suppress(ClientError):
                await numbers.put(key, 1)
                acknowledged.append((kvbus_cluster.now(), key))
            await asyncio.sleep(0.05)

    acknowledged = []
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        numbers = client.collection("n/", int)
        async with numbers.mirror() as mirror:
            writer = asyncio.create_task(write())
            with kvbus_cluster.random_faults():
                for _ in range(60):
                    await asyncio.sleep(0.2)
                    # A node confirms a watch for up to 4 s after it has lost contact with the leader.
                    current_at = kvbus_cluster.now() - mirror.age_ms / 1000 - 4
                    assert [key for at, key in acknowledged if at < current_at and key not in mirror] == []
            writer.cancel()
    assert acknowledged
