"""Tasks share one semaphore object, and the waiters of one client share one poll."""

import asyncio
import random
import tracemalloc
from contextlib import suppress

import pytest

from kvbus import ClientError, LockLost, LockTimeout, lock_value
from kvbus.client.api.lock_waiters import Waiter

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": {"mode": "cp", "placement": "tags"}}),
]
TTL_MS = 60_000


def new_lock(client, size, **options):
    return (
        client.semaphore("{a}", size, ttl_ms=TTL_MS, **options)
        if size
        else client.lock("{a}", ttl_ms=TTL_MS, **options)
    )


async def held_keys(client):
    return len([entry async for entry in client.scan("{a}")])


@pytest.mark.parametrize("size", [None, 2])
async def test_acquire_returns_true(kvbus_cluster, size):
    async with kvbus_cluster.async_client() as client:
        lock = new_lock(client, size)
        assert await lock.acquire() is True
        await lock.release()


async def test_each_task_of_a_shared_semaphore_has_its_own_permit(kvbus_cluster):
    async def work(number):
        async with limit as permit:
            counts.append(await held_keys(client))
            assert (limit.token, limit.is_held) == (permit.token, True)
            if number == 0:
                await client.delete(permit._lease._key)
            await client.transact(lambda t: t.put(f"done{{a}}{number}", ""), fence=limit)
            await asyncio.sleep(0.1)

    async with kvbus_cluster.async_client() as client:
        limit, counts = new_lock(client, 3), []
        outcomes = await asyncio.gather(*map(work, range(9)), return_exceptions=True)
        assert (type(outcomes[0]), outcomes[1:]) == (LockLost, [None] * 8)
        assert (max(counts), await held_keys(client), limit.is_held) == (3, 0, False)


async def test_any_task_can_release_a_permit(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        limit = new_lock(client, 3)
        await asyncio.gather(limit.acquire(), limit.acquire())
        with pytest.raises(RuntimeError, match="use the permit that the with statement returns"):
            limit.check()
        async with limit:
            await limit.release()
            assert await held_keys(client) == 2
            await asyncio.create_task(limit.acquire())
        await limit.release()
        assert limit.token
        await limit.release()
        assert await held_keys(client) == 0
        with pytest.raises(RuntimeError, match="not acquired"):
            await limit.release()


async def test_a_block_that_has_released_its_permit_early_leaves_other_permits_alone(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        limit = new_lock(client, 1)
        async with limit as permit:
            await permit.release()
            await asyncio.create_task(limit.acquire())
        assert (await held_keys(client), limit.is_held) == (1, True)
        await limit.release()


@pytest.mark.parametrize("size", [None, 4])
async def test_waiters_are_served_in_order_and_at_once_with_a_few_requests_each(kvbus_cluster, size):
    async def work(number):
        async with new_lock(client, size):
            order.append(number)
            await asyncio.sleep(0.01)

    async with kvbus_cluster.async_client() as client:
        await client.get("{a}")
        order, operations, started_at, submit = [], [], kvbus_cluster.now(), client._call_order.submit
        client._call_order.submit = lambda operation: operations.append(operation) or submit(operation)
        await asyncio.gather(*map(work, range(40)))
        # Waiters that write different keys at the same time may get their replies in any order.
        assert all(abs(number - place) < (size or 1) for place, number in enumerate(order))
        assert kvbus_cluster.now() - started_at < 40 / (size or 1) * 0.02
        assert len(operations) < 3 * 40


async def test_a_client_with_waiters_leaves_permits_to_another_client(kvbus_cluster):
    async def work():
        while True:
            async with new_lock(busy, 2):
                await asyncio.sleep(0.2)

    async with kvbus_cluster.async_client() as busy, kvbus_cluster.async_client() as other:
        workers = [asyncio.create_task(work()) for _ in range(10)]
        for _ in range(3):
            await asyncio.sleep(0.7)
            async with new_lock(other, 2, timeout_ms=2500):
                pass
        assert all(each.cancel() for each in workers)
        await asyncio.wait(workers)


@pytest.mark.parametrize(
    ("tasks", "timeout_ms", "least_share"),
    [(20, 5000, 1 / 4), (24, 5000, 1 / 7), (200, 5000, 1 / 4), (40, 1000, 1 / 4)],
    ids=["late backlog", "backlog with little time to spare", "backlog that times out", "short timeouts"],
)
async def test_a_backlog_with_timeouts_leaves_permits_to_another_client(kvbus_cluster, tasks, timeout_ms, least_share):
    async def work(client):
        await asyncio.sleep(random.uniform(0, 2))
        while True:
            with suppress(LockTimeout):
                async with new_lock(client, 3, timeout_ms=timeout_ms):
                    holders.append(client)
                    await asyncio.sleep(random.uniform(0.4, 0.6))

    async with kvbus_cluster.async_client() as busy, kvbus_cluster.async_client() as other:
        holders, workers = [], [asyncio.create_task(work(busy)) for _ in range(tasks)]
        await asyncio.sleep(7)
        holders.clear()
        workers += [asyncio.create_task(work(other)) for _ in range(20)]
        await asyncio.sleep(15)
        assert all(each.cancel() for each in workers)
        await asyncio.wait(workers)
    assert min(map(holders.count, (busy, other))) > len(holders) * least_share


async def test_the_cost_of_a_permit_does_not_grow_with_the_number_of_waiters(kvbus_cluster, monkeypatch):
    async def work():
        async with new_lock(client, 10, timeout_ms=60_000):
            await asyncio.sleep(1)

    async def estimates_per_permit(waiters):
        estimates.clear()
        await asyncio.gather(*(work() for _ in range(waiters)))
        return len(estimates) / waiters

    estimates, time_at = [], Waiter.time_at
    monkeypatch.setattr(Waiter, "time_at", lambda waiter, share: estimates.append(share) or time_at(waiter, share))
    async with kvbus_cluster.async_client() as client:
        assert 0 < await estimates_per_permit(200) < 2 * await estimates_per_permit(40)


async def test_the_memory_of_a_waiter_does_not_grow_with_the_number_of_permits(kvbus_cluster):
    async def bytes_of_waiters(size):
        tracemalloc.start()
        waiters = [asyncio.create_task(new_lock(client, size).acquire()) for _ in range(100)]
        await asyncio.sleep(0)
        size_bytes, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert all(each.cancel() for each in waiters)
        await asyncio.wait(waiters)
        return size_bytes

    async with kvbus_cluster.async_client() as client:
        assert await bytes_of_waiters(1024) < 2 * await bytes_of_waiters(2)


async def test_a_client_without_a_competitor_meets_timeouts_that_leave_no_time_to_yield(kvbus_cluster):
    async def work():
        for _ in range(40):
            async with new_lock(client, None, timeout_ms=120):
                await asyncio.sleep(0.01)

    async with kvbus_cluster.async_client() as client:
        await client.get("{a}")
        assert await asyncio.gather(*(work() for _ in range(6)), return_exceptions=True) == [None] * 6


@pytest.mark.kvbus(mode="sim", nodes=3, keyspaces={"default": {"mode": "cp", "placement": "tags"}})
@pytest.mark.parametrize("size", [None, 2])
async def test_cancelled_waiters_cost_the_others_no_more_than_those_that_time_out(kvbus_cluster, size):
    async def request(number, timeout_ms, cancel_seconds):
        await asyncio.sleep(number / 100)
        lock = new_lock(client, size, timeout_ms=timeout_ms)
        with suppress(TimeoutError, LockTimeout):
            async with asyncio.timeout(cancel_seconds):
                await lock.acquire()
            await asyncio.sleep(0.05)
            await lock.release()
            return True
        return False

    kvbus_cluster.delay("* -> *", ms=10)
    async with kvbus_cluster.async_client() as client:
        served = []
        for limits in [(300, None), (None, 0.3), (10_000, 0.3)]:
            served.append(sum(await asyncio.gather(*(request(number, *limits) for number in range(200)))))
            assert await held_keys(client) == 0
    assert min(served[1:]) >= 0.8 * served[0] > 0


@pytest.mark.parametrize("value", ["first", "second"])
async def test_the_waiter_behind_a_cancelled_write_holds_the_lock_with_its_own_value(kvbus_cluster, caplog, value):
    async with kvbus_cluster.async_client() as client:
        waiters = [asyncio.create_task(new_lock(client, None, value="first").acquire())]
        lock, submit = new_lock(client, None, value=value), client._call_order.submit
        waiters.append(asyncio.create_task(lock.acquire()))
        client._call_order.submit = lambda each: (each.kind == "cas" and waiters[0].cancel(), submit(each))[1]
        assert await waiters[1]
        assert waiters.pop(0).cancelled()
        await asyncio.sleep(TTL_MS / 2000)
        stored = await client.get("{a}")
        assert (lock_value(stored.value), stored.rev, lock.is_held) == (value.encode(), lock.token, True)
        client._call_order.submit = submit
        await lock.release()
        assert (await held_keys(client), caplog.messages) == (0, [])


async def test_waiters_that_give_up_do_not_hold_up_the_next_one(kvbus_cluster):
    async with kvbus_cluster.async_client() as client, kvbus_cluster.async_client() as other:
        async with new_lock(other, None):
            locks = [new_lock(client, None, timeout_ms=each) for each in (None, 300, 0, None, 100)]
            waiters = [asyncio.create_task(lock.acquire()) for lock in locks]
            await asyncio.sleep(0.15)
            assert [each.done() for each in waiters] == [False, False, True, False, True]
            waiters[0].cancel()
            await asyncio.sleep(0.2)
        assert await asyncio.wait_for(waiters[3], 0.2)
        assert {type(waiters[each].exception()) for each in (1, 2, 4)} == {LockTimeout}
        await locks[3].release()


async def test_closing_the_client_ends_all_its_waiters(kvbus_cluster):
    async with kvbus_cluster.async_client() as other, new_lock(other, None):
        client = kvbus_cluster.async_client()
        waiters = [asyncio.create_task(new_lock(client, None).acquire()) for _ in range(20)]
        await asyncio.sleep(1)
        await client.close()
        await asyncio.wait(waiters, timeout=0.5)
        assert {type(each.exception()) for each in waiters} == {RuntimeError}


async def test_a_waiter_recognises_its_own_write_after_a_lost_reply(kvbus_cluster):
    async def work():
        async with new_lock(client, 2, timeout_ms=3000):
            kvbus_cluster.lose_next_reply()

    async with kvbus_cluster.async_client(deadline_ms=100) as client:
        kvbus_cluster.lose_next_reply()
        kvbus_cluster.lose_next_reply()
        await asyncio.gather(*(work() for _ in range(5)))
        assert await held_keys(client) == 0


@pytest.mark.slow
@pytest.mark.kvbus(mode="sim", nodes=3, keyspaces={"default": "cp"})
async def test_shared_semaphores_keep_their_size_and_recover_through_random_faults(kvbus_cluster):
    async def work(limit):
        async with limit as permit:
            permits.append(permit)
            counts.append(sum(each.is_held for each in permits))
            await asyncio.sleep(random.uniform(0, 0.5))

    async def repeat(limit):
        for _ in range(6):
            with suppress(LockLost, LockTimeout, ClientError, TimeoutError):
                await asyncio.wait_for(work(limit), random.uniform(0, 10))

    async with kvbus_cluster.async_client("n1") as one, kvbus_cluster.async_client("n2") as other:
        limits, permits, counts = [each.semaphore("pool", 3, ttl_ms=1500) for each in (one, other)] * 8, [], []
        with kvbus_cluster.random_faults():
            await asyncio.gather(*map(repeat, limits))
        await asyncio.sleep(10)
        await asyncio.wait_for(asyncio.gather(*map(work, limits)), 10)
    assert max(counts) == 3


async def hold(client, seconds, timeout_ms):
    """Return whether the lock was acquired in time."""
    with suppress(LockTimeout):
        async with new_lock(client, None, timeout_ms=timeout_ms):
            await asyncio.sleep(seconds)
            return True
    return False


async def test_a_waiter_takes_a_free_lock_at_its_timeout_instead_of_yielding(kvbus_cluster):
    async with kvbus_cluster.async_client() as client, kvbus_cluster.async_client() as other:
        await client.get("{a}"), await other.get("{a}")
        competitor = asyncio.create_task(hold(other, 0.05, None))
        await asyncio.sleep(0.02)
        async with new_lock(client, None):
            waiter = asyncio.create_task(hold(client, 0, 960))
            await asyncio.sleep(0.9)
        assert [await competitor, await waiter] == [True, True]


async def test_a_burst_without_a_competitor_meets_a_tight_timeout(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        await client.get("{a}")
        assert all(await asyncio.gather(*(hold(client, 0.1, 4250) for _ in range(40))))


async def test_a_backlog_without_a_competitor_meets_a_long_timeout_that_it_nearly_needs(kvbus_cluster):
    async def work():
        return [await hold(client, 0.05, 2000) for _ in range(10)]

    async with kvbus_cluster.async_client() as client:
        await client.get("{a}")
        assert await asyncio.gather(*(work() for _ in range(36))) == [[True] * 10] * 36


async def test_a_timeout_that_the_waiter_handles_reaches_no_program_that_awaits_all_tasks(kvbus_cluster):
    async with kvbus_cluster.async_client() as client, new_lock(client, None):
        earlier, waiter = asyncio.all_tasks(), asyncio.create_task(hold(client, 0, 300))
        await asyncio.sleep(0.1)
        results = await asyncio.gather(*asyncio.all_tasks() - earlier, return_exceptions=True)
        assert not any(isinstance(each, Exception) for each in results)
        assert waiter.result() is False


async def test_a_missed_short_timeout_causes_no_further_ones_without_a_competitor(kvbus_cluster):
    async def work():
        return all([await hold(client, 0.02, 120) for _ in range(15)])

    async with kvbus_cluster.async_client() as client:
        async with new_lock(client, None):
            await asyncio.sleep(0.7)
            impatient = asyncio.create_task(hold(client, 0, 10))
            workers = [asyncio.create_task(work()) for _ in range(4)]
            assert not await impatient
        assert await asyncio.gather(*workers) == [True] * 4


async def test_a_cancellation_keeps_the_order_of_waiters_with_different_arguments(kvbus_cluster):
    async def wait(name, timeout_ms):
        async with new_lock(client, None, timeout_ms=timeout_ms):
            order.append(name)

    async with kvbus_cluster.async_client() as client:
        order, submit = [], client._call_order.submit
        waiters = [asyncio.create_task(wait(*each)) for each in [("a", 5000), ("b", 8000), ("c", 5000)]]
        client._call_order.submit = lambda each: (waiters[0].cancel(), submit(each))[1]
        await asyncio.wait(waiters)
    assert order == ["b", "c"]
