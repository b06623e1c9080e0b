"""Transactions on real processes, through the asyncio client and the command line."""

import asyncio
import json
import subprocess
import sys

import pytest

from kvbus import AsyncClient
from tests.live.local_cluster import local_cluster

pytestmark = pytest.mark.tier("data")


ACCOUNTS = [f"{{bank}}/{number}" for number in range(4)]


async def transfer_and_audit(addresses):
    async with AsyncClient(addresses, keyspace="shop", deadline_ms=30_000) as client:

        async def transfer(number):
            async def move(t):
                for account, change in ((ACCOUNTS[0], -1), (ACCOUNTS[1 + number % 3], 1)):
                    t.put(account, f"{int(await t.get(account) or 0) + change}")

            await client.transact(move, id=f"{number}")
            reads = (await client.txn(get=ACCOUNTS)).reads
            assert sum(int(each.value or 0) for each in reads) == 0

        await asyncio.gather(*map(transfer, range(12)))


def test_concurrent_transfers_keep_the_sum_and_count_once_after_a_node_is_killed(tmp_path):
    settings = '[keyspaces.default]\nmode = "ap"\n[keyspaces.shop]\nmode = "cp"\nplacement = "tags"\n'
    with local_cluster(tmp_path, settings=settings) as cluster:
        addresses = cluster.addresses
        asyncio.run(transfer_and_audit(addresses))
        cluster.kill("n3")
        with cluster.client("n1", keyspace="shop", deadline_ms=30_000) as client:
            client.get(ACCOUNTS[0])  # A read waits for the election.
        asyncio.run(transfer_and_audit(addresses[:2]))
        command = [sys.executable, "-m", "kvbus", "txn", "--connect", addresses[0], "--ks", "shop", "-o", "json"]
        command += [f"--get={account}" for account in ACCOUNTS]
        reply = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    assert [each["values"] for each in reply["reads"]] == [["-12"], ["4"], ["4"], ["4"]]
