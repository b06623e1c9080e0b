"""Two instances of the shop share their flags and their workers. Run this test with ``--kvbus-seeds 1-100``."""

import asyncio

import pytest
from feature_flags import Shop


@pytest.mark.asyncio
@pytest.mark.kvbus(keyspaces={"shop": {"mode": "cp", "placement": "tags"}})
async def test_each_change_is_recorded_once_and_each_order_is_processed(kvbus_cluster):
    first, second = Shop(kvbus_cluster.url(keyspace="shop")), Shop(kvbus_cluster.url(keyspace="shop"))
    async with first.client, second.client:
        with kvbus_cluster.random_faults():
            await asyncio.gather(
                first.set_flag("acme", "new checkout", "anna", is_enabled=True),
                second.set_flag("acme", "new checkout", "ben", is_enabled=True),
            )
            await asyncio.gather(first.process_orders("acme", range(3)), second.process_orders("acme", range(3, 6)))
        history = await first.history("acme", "new checkout")
        assert [flag.version for flag in history] == [2, 1]
        assert {flag.author for flag in history} == {"anna", "ben"}
        assert [checkout async for _, checkout in first.orders] == ["new"] * 6
