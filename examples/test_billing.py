"""A pytest test that finds a missing fencing token in an asyncio service. It fails for the unfenced version."""

import asyncio
from contextlib import suppress

import pytest

from kvbus import AsyncClient, LockLost


class Ledger:
    """A stand-in for the service's database. It rejects a token that is lower than one that it has seen."""

    def __init__(self):
        self.invoices, self.token = [], 0

    def next_number(self, token):
        self.token = max(self.token, token)
        return len(self.invoices) + 1

    def append(self, number, token):
        if token >= self.token:
            self.invoices.append(number)


async def worker(url, ledger, is_fenced):
    """The application under test. It issues an invoice, and uses a lock to keep the numbers unique."""
    async with AsyncClient.from_url(url) as client:
        with suppress(LockLost):
            async with client.lock("invoices", ttl_ms=3000) as lock:
                token = lock.token if is_fenced else 0
                number = ledger.next_number(token)
                await asyncio.sleep(6)  # The worker renders the invoice.
                ledger.append(number, token)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_fenced", [False, True], ids=["buggy", "fenced"])
@pytest.mark.kvbus(keyspaces={"locks": "cp"})
async def test_numbers_are_unique(kvbus_cluster, is_fenced):
    ledger = Ledger()
    async with asyncio.TaskGroup() as workers:
        for node in ("n1", "n2"):
            workers.create_task(worker(kvbus_cluster.url(node, keyspace="locks"), ledger, is_fenced))
        await asyncio.sleep(1)
        with kvbus_cluster.partition("n1 | n2,n3"):
            await asyncio.sleep(6)

    assert ledger.invoices in ([1], [1, 2])
