"""The transactions of one client take turns on the keys that they write."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvbus import TxnConflict
from kvbus.errors import Conflict

pytestmark = pytest.mark.kvbus(mode="sim", keyspaces={"default": {"mode": "cp", "placement": "tags"}})


async def count(t):
    t.put("{a}count", str(number := int(await t.get("{a}count") or 0) + 1))
    return number


def test_threads_that_share_a_client_do_not_defeat_each_other(kvbus_cluster):
    """A call runs its function again after its wait for the turn, and after at most one stale commit."""
    client = kvbus_cluster.client()

    def call(_):
        runs = []
        client.transact(lambda t: runs.append(t.put("{a}count", str(int(t.get("{a}count") or 0) + 1))))
        client.modify("{a}other", lambda values: str(sum(map(int, values)) + 1))
        return len(runs)

    with ThreadPoolExecutor(16) as threads:
        assert max(threads.map(call, range(64))) <= 3
    assert [each.value for each in client.get_many(["{a}count", "{a}other"])] == [b"64", b"64"]


@pytest.mark.asyncio
async def test_a_crowd_beyond_the_deadline_commits_at_full_rate_and_fails_definitely(kvbus_cluster):
    kvbus_cluster.delay("n1 | n2 | n3", ms=10)
    async with kvbus_cluster.async_client(deadline_ms=1000) as client:
        await client.get("{a}count")
        results = await asyncio.gather(*(client.transact(count) for _ in range(100)), return_exceptions=True)
        numbers = [each for each in results if not isinstance(each, TxnConflict)]
        assert numbers == [*range(1, int((await client.get("{a}count")).value) + 1)]
        assert 20 < len(numbers) < 100


@pytest.mark.asyncio
async def test_a_slow_function_loses_its_turn_to_a_quick_one_and_still_commits(kvbus_cluster):
    runs = []

    async def slow(t):
        runs.append(number := await count(t))
        await asyncio.sleep(8 if len(runs) == 2 else 0)
        return number

    async with kvbus_cluster.async_client() as client:
        calls = client.transact(count), client.transact(slow, deadline_ms=60_000), client.transact(count)
        assert await asyncio.gather(*calls) == [1, 3, 2]


@pytest.mark.asyncio
async def test_a_transaction_inside_a_turn_does_not_wait_for_that_turn(kvbus_cluster):
    async def outer(t):
        t.put("{a}mark", "outer")
        if await count(t) == 2:
            await client.transact(lambda inner: inner.put("{a}mark", "inner"))

    async with kvbus_cluster.async_client() as client:
        started_at = kvbus_cluster.now()
        await asyncio.gather(client.transact(count), client.transact(outer))
        assert ((await client.get("{a}count")).value, kvbus_cluster.now() - started_at < 1) == (b"2", True)


@pytest.mark.asyncio
@pytest.mark.parametrize("writes", [False, True])
async def test_a_value_that_came_with_the_turn_is_checked(kvbus_cluster, writes):
    runs = []

    async def overtaken(t):
        runs.append(t)
        if len(runs) == 2:
            await other.put("{a}count", "10")
        if writes or len(runs) == 1:
            return await count(t) - 1
        return int(await t.get("{a}count"))

    async with kvbus_cluster.async_client() as client, kvbus_cluster.async_client() as other:
        assert await asyncio.gather(client.transact(count), client.transact(overtaken)) == [1, 10]


@pytest.mark.asyncio
@pytest.mark.parametrize(("deadline_ms", "timeout"), [(2000, None), (60_000, 1)], ids=["deadline", "cancellation"])
async def test_a_key_keeps_committing_under_sustained_overload(kvbus_cluster, deadline_ms, timeout):
    """The key can commit ten calls per second, and forty arrive."""

    async def think(t):
        await count(t)
        await asyncio.sleep(0.1)

    async with kvbus_cluster.async_client(deadline_ms=deadline_ms) as client:
        calls, counts = [], []
        for _ in range(2):
            for _ in range(120):
                calls.append(asyncio.create_task(asyncio.wait_for(client.transact(think), timeout)))
                await asyncio.sleep(0.025)
            counts.append(int((await client.get("{a}count")).value))
        await asyncio.gather(*calls, return_exceptions=True)
    assert counts[1] - counts[0] >= 18


@pytest.mark.asyncio
async def test_a_slow_function_stalls_the_quick_ones_only_once(kvbus_cluster):
    async def slow(t):
        await count(t)
        await asyncio.sleep(1)

    async with kvbus_cluster.async_client(deadline_ms=1000) as client:
        call, stalls = asyncio.create_task(client.transact(slow, deadline_ms=8000)), 0
        while not call.done():
            started_at = kvbus_cluster.now()
            await client.transact(count)
            stalls += kvbus_cluster.now() - started_at > 0.3
            await asyncio.sleep(0.1)
        assert (type(call.exception()), stalls) == (TxnConflict, 1)


@pytest.mark.asyncio
async def test_a_client_error_about_a_value_that_came_with_the_turn_is_checked(kvbus_cluster):
    runs = []

    async def refusing(t):
        runs.append(t)
        if len(runs) == 2:
            await client.put("{a}count", "10")
        if (number := await count(t)) == 2:
            raise Conflict("the function has seen an outdated value")
        return number

    async with kvbus_cluster.async_client() as client:
        assert await asyncio.gather(client.transact(count), client.transact(refusing)) == [1, 11]


@pytest.mark.asyncio
async def test_a_wait_for_the_turn_does_not_repeat_a_write_of_the_function(kvbus_cluster):
    async def audited(t):
        await count(t)
        await t.get("{a}audit")
        await client.incr("{a}audit")

    async def keep_busy():
        for _ in range(10):
            await client.transact(count)

    async with kvbus_cluster.async_client() as client:
        *_, error = await asyncio.gather(keep_busy(), keep_busy(), client.transact(audited), return_exceptions=True)
        assert (type(error), (await client.get("{a}audit")).value) == (RuntimeError, b"1")


@pytest.mark.asyncio
async def test_a_modify_behind_a_hung_put_blames_no_other_modify(kvbus_cluster):
    async with kvbus_cluster.async_client("n1") as client:
        await client.put("key", "1")
        kvbus_cluster.hang("n1")
        put = client.put("key", "2")
        with pytest.raises(Conflict, match="earlier calls on this key"):
            await client.modify("key", lambda values: "3", deadline_ms=500)
        put.cancel()


@pytest.mark.asyncio
async def test_repeated_ids_do_not_starve_new_transactions(kvbus_cluster):
    async def repeat(number):
        while kvbus_cluster.now() < end:
            await client.transact(count, id=f"old {number}")

    async def add_new():
        for number in range(10):
            await asyncio.sleep(0.1)
            await client.transact(count, id=f"new {number}")

    async with kvbus_cluster.async_client(deadline_ms=2000) as client:
        end = kvbus_cluster.now() + 3
        await asyncio.gather(add_new(), *map(repeat, range(4)))
        assert (await client.get("{a}count")).value == b"14"


@pytest.mark.asyncio
async def test_a_quick_call_passes_a_moving_line_of_calls_with_longer_deadlines(kvbus_cluster):
    async def slow(t):
        await count(t)
        await asyncio.sleep(0.5)

    async with kvbus_cluster.async_client() as client:
        calls = asyncio.gather(*(client.transact(slow, deadline_ms=60_000) for _ in range(15)))
        await asyncio.sleep(0.7)
        assert await client.transact(count) < 15
        await calls
        assert (await client.get("{a}count")).value == b"16"
