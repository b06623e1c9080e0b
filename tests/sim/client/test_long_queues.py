"""The client's own ordering does not make a long series of calls miss its deadline in a healthy cluster."""

import asyncio

import pytest

from kvbus import AsyncClient

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.kvbus(mode="sim", nodes=3, keyspaces={"default": {"mode": "cp", "placement": "tags"}}, seed=1),
]


@pytest.mark.parametrize(("items", "is_ordered"), [(4, True), (60, False)])
async def test_only_a_short_series_of_fenced_transactions_keeps_its_order(kvbus_cluster, caplog, items, is_ordered):
    kvbus_cluster.delay("n1 | n2 | n3", ms=10)
    async with kvbus_cluster.async_client() as client:
        fence = {"{a}owner": (await client.put("{a}owner", "me")).rev}
        started_at, keys = kvbus_cluster.now(), [f"{{a}}{number // 2}" for number in range(2 * items)]
        replies = await asyncio.gather(*(client.txn(expect=fence, put={key: "v"}) for key in keys))
        assert kvbus_cluster.now() - started_at < 0.3
    revisions = [each.rev for each in replies]
    assert (revisions == sorted(revisions)) is is_ordered
    assert sum("await a transaction" in each for each in caplog.messages) == (0 if is_ordered else 1)
