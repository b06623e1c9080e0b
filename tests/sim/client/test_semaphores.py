"""Semaphores and fenced transactions. The tests with random faults accept ``--kvbus-seeds``."""

import asyncio
import random
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from kvbus import BadRequest, ClientError, ConfigError, LockLost, LockTimeout, Unsupported
from kvbus.client.api import transactions
from kvbus.client.api.lease import Lease, LockSettings
from kvbus.client.replies import GetReply

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.kvbus(mode="sim", keyspaces={"shop": {"mode": "cp", "placement": "tags"}, "bank": "cp"}),
]
SHORT_TTL_MS = 1500
"""Most faults last longer, so holders lose their locks."""
NODES = ("n1", "n2", "n3")


async def run_workers(cluster, work, keyspace, rounds):
    """Run ``work`` repeatedly in two workers on each node, under random faults."""

    async def worker(client):
        for _ in range(rounds):
            with suppress(LockLost, LockTimeout, ClientError):
                await work(client)

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(cluster.async_client(node, keyspace=keyspace)) for node in NODES]
        with cluster.random_faults():
            await asyncio.gather(*map(worker, clients * 2))


async def most_valid_permits(cluster, size):
    permits, counts = [], []

    async def work(client):
        async with client.semaphore("workers", size, ttl_ms=SHORT_TTL_MS, timeout_ms=15_000) as permit:
            permits.append(permit)
            counts.append(sum(each.is_held for each in permits))
            await asyncio.sleep(random.uniform(0, 2))

    await run_workers(cluster, work, "bank", rounds=3)
    return max(counts)


async def late_commits(cluster):
    """Return the tokens of the holders whose write has a later revision than the acquisition of a later holder."""
    tokens = []

    async def work(client):
        lock = client.lock("{acme}/lock", ttl_ms=SHORT_TTL_MS, timeout_ms=15_000)
        async with lock:
            tokens.append(token := lock.token)
            if len(tokens) % 2:
                # An operator frees the lock, and its holder does not notice until the next renewal.
                await client.delete("{acme}/lock")
            await asyncio.sleep(random.uniform(0.2, 1))
            await client.transact(lambda t: t.put(f"{{acme}}/written/{token}", str(token)), fence=lock)

    await run_workers(cluster, work, "shop", rounds=3)
    writes = list(cluster.client(keyspace="shop").scan("{acme}/written/", with_rev=True))
    assert writes
    return [int(each.value) for each in writes if any(int(each.value) < token < each.rev for token in tokens)]


async def test_a_semaphore_never_has_more_valid_permits_than_its_size(kvbus_cluster):
    assert await most_valid_permits(kvbus_cluster, 3) == 3


async def test_the_check_finds_a_semaphore_with_a_key_too_many(kvbus_cluster, monkeypatch):
    monkeypatch.setattr(LockSettings, "lock_keys", lambda self, keys=LockSettings.lock_keys: [*keys(self), b"extra"])
    assert await most_valid_permits(kvbus_cluster, 3) > 3


async def test_no_fenced_transaction_commits_after_another_holder_has_acquired_the_lock(kvbus_cluster):
    assert await late_commits(kvbus_cluster) == []


async def test_the_check_finds_a_fence_that_accepts_any_holder(kvbus_cluster, monkeypatch):
    monkeypatch.setattr(Lease, "check_owner", lambda *_: None)
    assert await late_commits(kvbus_cluster)


async def test_all_permits_can_be_taken_at_once_without_waiting(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="bank") as client:
        permits = [client.semaphore("pool", 4, ttl_ms=10_000, timeout_ms=0) for _ in range(5)]
        await asyncio.gather(*(permit.acquire() for permit in permits[:4]))
        assert sorted([entry.key async for entry in client.scan("pool/")]) == [b"pool/%d" % n for n in range(4)]
        with pytest.raises(LockTimeout, match=r"semaphore 'pool'.*all permits are taken"):
            await permits[4].acquire()
        await permits[0].release()
        await permits[4].acquire()
        await asyncio.gather(*(permit.release() for permit in permits[1:]))
        assert [entry async for entry in client.scan("pool/")] == []


async def test_a_fence_survives_a_renewal_that_changes_the_revision(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="shop") as client, client.lock("{a}/lock", ttl_ms=9000) as lock:
        await client.put("{a}/lock", (await client.get("{a}/lock")).value, ttl_ms=9000)
        await client.transact(lambda t: t.put("{a}/x", "1"), fence=lock)
        assert (await client.get("{a}/x")).value == b"1"


async def test_a_fence_survives_a_reply_without_a_revision_as_from_a_switch_to_ap(kvbus_cluster, monkeypatch):
    reply_to = transactions.reply_to

    def without_revision(request):
        transactions.reply_to = reply_to
        return GetReply((yield from reply_to(request)).values, None)

    async with kvbus_cluster.async_client(keyspace="shop") as client, client.lock("{a}/lock", ttl_ms=9000) as lock:
        await client.put("{a}/lock", (await client.get("{a}/lock")).value, ttl_ms=9000)
        monkeypatch.setattr(transactions, "reply_to", without_revision)
        await client.transact(lambda t: t.put("{a}/x", "1"), fence=lock)
        assert transactions.reply_to is reply_to
        assert (await client.get("{a}/x")).value == b"1"


async def test_a_released_fence_refuses_every_transaction_but_a_repeated_one(kvbus_cluster):
    def write(t):
        t.put("{a}/x", "1")
        return 7

    async with kvbus_cluster.async_client(keyspace="shop") as client:
        async with client.lock("{a}/lock", ttl_ms=9000) as lock:
            await client.transact(write, id="1", result_type=int, fence=lock)
        assert await client.transact(write, id="1", result_type=int, fence=lock) == 7
        for function in (lambda t: t.delete("{a}/x"), lambda t: t.get("{a}/x"), lambda _: None):
            with pytest.raises(LockLost):
                await client.transact(function, fence=lock)
        assert await client.exists("{a}/x")


async def test_the_hash_tag_of_a_collection_names_a_fence_for_it(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="shop") as client:
        numbers = client.collection("n/", int, hash_tag=True)
        for tenant in ("new co", 7):
            async with client.semaphore(f"pool/{numbers.hash_tag(tenant)}", 2, ttl_ms=9000) as permit:
                await client.transact(lambda t, key=(tenant, 1): numbers.within(t).put(key, 1), fence=permit)
        assert await numbers.count() == 2


async def test_mistakes_are_refused_with_the_remedy(kvbus_cluster):
    def write(t):
        t.put("{a}/x", "1")

    async with kvbus_cluster.async_client(keyspace="shop") as client, client.lock("lock", ttl_ms=9000) as lock:
        for error, remedy, call in [
            (BadRequest, "give the lock the hash tag", lambda: client.transact(write, fence=lock)),
            (BadRequest, "same keyspace", lambda: client.transact(write, fence=lock, keyspace="bank")),
            (TypeError, "a lock or a permit", lambda: client.transact(write, fence=lock.token)),
            (RuntimeError, "with block", lambda: client.transact(write, fence=client.lock("{a}", ttl_ms=9000))),
            (BadRequest, "from 1 to 1024", lambda: client.semaphore("pool", 0, ttl_ms=9000)),
            (Unsupported, "CP keyspace", client.semaphore("pool", 2, ttl_ms=9000, keyspace="default").acquire),
            (ConfigError, "use AsyncClient", lambda: kvbus_cluster.client().semaphore("pool", 2, ttl_ms=9000)),
            (ValueError, "hash_tag=True", lambda: client.collection("n/").hash_tag("a")),
        ]:
            with pytest.raises(error, match=remedy):
                await call()
        assert not await client.exists("{a}/x")


async def with_block(semaphore):
    async with semaphore as permit:
        yield permit
        yield semaphore.is_held


async def with_exit_stack(semaphore):
    async with AsyncExitStack() as stack:
        yield await stack.enter_async_context(semaphore)
        yield semaphore.is_held


@asynccontextmanager
async def wrapped(semaphore):
    async with semaphore as permit:
        yield permit


async def with_wrapper(semaphore):
    async with wrapped(semaphore) as permit:
        yield permit
        yield permit.is_held


@pytest.mark.parametrize("in_other_task", [False, True])
@pytest.mark.parametrize("stream", [with_block, with_exit_stack, with_wrapper])
async def test_generator_releases_and_checks_its_own_permit(kvbus_cluster, stream, in_other_task):
    def step(generator):
        return asyncio.ensure_future(anext(generator, None)) if in_other_task else anext(generator, None)

    async with kvbus_cluster.async_client(keyspace="shop") as client:
        semaphore = client.semaphore("{job}slots", 3, ttl_ms=SHORT_TTL_MS)
        first, second, third = (stream(semaphore) for _ in range(3))
        kept, lost = await anext(first), await anext(second)
        await client.delete(lost._lease.fence().key)
        await lost.wait_lost()
        latest = await anext(third)
        assert await step(second) is False
        with pytest.raises(LockLost):
            await step(second)
        assert (await step(first), await step(first), kept.is_held, latest.is_held) == (True, None, False, True)
        await third.aclose()
        assert [entry async for entry in client.scan("{job}slots")] == []


async def test_block_does_not_release_the_permit_of_a_suspended_generator(kvbus_cluster):
    async def enter(stack):
        yield await stack.enter_async_context(semaphore)

    async with kvbus_cluster.async_client(keyspace="shop") as client:
        semaphore = client.semaphore("{job}slots", 3, ttl_ms=SHORT_TTL_MS)
        async with semaphore as outer:
            streaming = await anext(stream := with_block(semaphore))
            async with AsyncExitStack() as stack:
                (inner,) = [permit async for permit in enter(stack)]
            assert (outer.is_held, streaming.is_held, inner.is_held) == (True, True, False)
        assert (outer.is_held, streaming.is_held) == (False, True)
        await stream.aclose()
