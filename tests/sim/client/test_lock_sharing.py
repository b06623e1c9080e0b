"""Workers take turns at a busy lock, and a lock that nobody can release is reported."""

import asyncio

import pytest

pytestmark = [
    pytest.mark.tier("nightly"),
    pytest.mark.asyncio,
    pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"locks": "cp"}),
]


async def jobs_done(cluster, client, job_seconds, seconds):
    await client.get("export")
    end, jobs = cluster.now() + seconds, 0
    while cluster.now() < end:
        async with client.lock("export", ttl_ms=15_000, timeout_ms=int(6000 + 4000 * job_seconds)):
            await asyncio.sleep(job_seconds)
        jobs += 1
    return jobs


@pytest.mark.parametrize(("job_seconds", "clients"), [(0.05, 3), (0.5, 3), (0.5, 1), (3, 3)])
async def test_every_worker_gets_a_turn(kvbus_cluster, job_seconds, clients):
    opened = [kvbus_cluster.async_client(keyspace="locks") for _ in range(clients)]
    jobs = await asyncio.gather(*(jobs_done(kvbus_cluster, opened[n % clients], job_seconds, 25) for n in range(3)))
    assert min(jobs) >= sum(jobs) / 6
    assert sum(jobs) * job_seconds >= 25 * 0.6


async def test_lone_worker_loses_at_most_a_tenth_of_its_time(kvbus_cluster):
    assert await jobs_done(kvbus_cluster, kvbus_cluster.async_client(keyspace="locks"), 0.5, 10) >= 18


async def test_worker_that_rests_or_tries_once_is_not_delayed(kvbus_cluster):
    async with kvbus_cluster.async_client(keyspace="locks") as client:
        await client.get("export")
        for rest_seconds, timeout_ms in [(0, None), (0.3, None), (0, 0)]:
            await asyncio.sleep(rest_seconds)
            started_at = kvbus_cluster.now()
            async with client.lock("export", ttl_ms=15_000, timeout_ms=timeout_ms):
                assert kvbus_cluster.now() - started_at < 0.05
                await asyncio.sleep(2)


async def test_lock_without_a_reference_warns_once_and_stays_held(kvbus_cluster, caplog):
    async with kvbus_cluster.async_client(keyspace="locks") as client, client.lock("kept", ttl_ms=1000):
        await client.lock("dropped", ttl_ms=1000).acquire()
        await asyncio.sleep(3)
        assert (await client.get("dropped")).value
    (message,) = caplog.messages
    assert message.startswith("lock 'dropped' can no longer be released")


async def test_one_missed_short_timeout_does_not_keep_the_next_waiter_from_a_free_lock(kvbus_cluster):
    async def use(after_seconds, timeout_ms, held_seconds=0.01):
        await asyncio.sleep(after_seconds)
        async with client.lock("export", ttl_ms=30_000, timeout_ms=timeout_ms):
            await asyncio.sleep(held_seconds)

    async with kvbus_cluster.async_client(keyspace="locks") as client:
        await client.get("export")
        uses = use(0, None, 3), use(1.05, 500), use(1.1, 2100), use(1.2, None)
        errors = await asyncio.gather(*uses, return_exceptions=True)
    assert [error is not None for error in errors] == [False, True, False, False]
