"""The client's own ordering does not make a long series of calls miss its deadline in a healthy cluster."""

import asyncio

import pytest

from kvbus import AsyncClient

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.kvbus(mode="sim", nodes=3, keyspaces={"default": {"mode": "cp", "placement": "tags"}}, seed=1),
]


@pytest.mark.parametrize("items", [4, 60])
async def test_fenced_transactions_wait_only_for_those_that_write_the_same_key(kvbus_cluster, items):
    kvbus_cluster.delay("n1 | n2 | n3", ms=10)
    async with kvbus_cluster.async_client() as client:
        fence = {"{a}owner": (await client.put("{a}owner", "me")).rev}
        started_at, keys = kvbus_cluster.now(), [f"{{a}}{number // 2}" for number in range(2 * items)]
        replies = await asyncio.gather(*(client.txn(expect=fence, put={key: "v"}) for key in keys))
        assert kvbus_cluster.now() - started_at < 0.3
    assert all(first.rev < second.rev for first, second in zip(replies[::2], replies[1::2], strict=True))


@pytest.mark.parametrize(("options", "puts"), [({}, 3.8), ({"ttl_ms": 60_000}, 3.4)], ids=["plain", "ttl"])
async def test_repeatable_puts_leave_time_for_the_modify_calls_behind_them(kvbus_cluster, options, puts):
    """The puts need ``puts`` seconds if each of them takes a round trip, and the other calls need 1.9 s."""
    kvbus_cluster.delay("n1 | n2 | n3", ms=10)
    async with AsyncClient.from_url(kvbus_cluster.url(), retry_writes=True) as client:
        await client.put("key", "warm")
        started_at = kvbus_cluster.now()
        await asyncio.gather(*(client.put("key", "timed") for _ in range(10)))
        put_seconds = (kvbus_cluster.now() - started_at) / 10
        started_at = kvbus_cluster.now()
        await client.modify("key", lambda _: b"timed", **options)
        modify_seconds = kvbus_cluster.now() - started_at
        calls = [client.put("key", "put") for _ in range(int(puts / put_seconds))]
        calls += [client.modify("key", lambda _: b"new", **options) for _ in range(int(1.9 / modify_seconds))]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert [each for each in outcomes if isinstance(each, Exception)] == []
