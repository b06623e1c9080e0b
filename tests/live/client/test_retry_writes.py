"""Real clients with ``retry_writes`` do not notice that a node stops responding without closing its connections."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from time import monotonic, sleep

import pytest

from kvbus import AsyncClient, Client
from tests.live.local_cluster import local_cluster, run_kvbus

SETTINGS = '[keyspaces.shop]\nmode = "cp"\nplacement = "one"\n'


@pytest.mark.timeout(180)
def test_no_call_fails_while_the_leader_is_suspended(tmp_path):
    with local_cluster(tmp_path / "kv", settings=SETTINGS) as cluster:
        url = f"kvbus://{','.join(each.removeprefix('tcp://') for each in cluster.addresses)}/shop"
        url += "?retry_writes=true&deadline_ms=10000"
        with Client.from_url(url) as client, ThreadPoolExecutor() as pool:
            numbers = client.collection("n/", int)
            numbers.put("modified", 0)
            with cluster.connect("n1") as wire:
                leader = wire.ask(op="put", ks="shop", key=b"any", value=b"", with_leader=True).get("leader", 0)
            end = monotonic() + 8

            def repeat(call):
                count = 0
                while monotonic() < end:
                    call()
                    count += 1
                return count

            async def increment():
                async with AsyncClient.from_url(url) as other:
                    count = 0
                    while monotonic() < end:
                        count += 1
                        assert await other.incr("n/async") == count
                    return count

            counts = {
                "blocking": pool.submit(repeat, lambda: client.incr("n/blocking")),
                "modified": pool.submit(repeat, lambda: numbers.modify("modified", lambda number: number + 1)),
                "async": pool.submit(lambda: asyncio.run(increment())),
            }
            with numbers.watch() as changes:
                assert isinstance(next(changes).value, int)
            sleep(1)
            assert run_kvbus("pause", cluster.names[leader], "--dir", str(tmp_path / "kv")).returncode == 0
            try:
                assert {name: count.result() for name, count in counts.items()} == dict(numbers.items())
            finally:
                run_kvbus("resume", cluster.names[leader], "--dir", str(tmp_path / "kv"))
