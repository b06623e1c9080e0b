"""Watching keys with both clients and the command, also while nodes are killed."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from math import inf
from threading import Thread
from time import monotonic

import pytest

from kvbus.client import AsyncClient, Client
from kvbus.errors import ClientError, TooLarge, UnknownKeyspace
from tests.live.command_server import environment
from tests.live.local_cluster import LocalCluster


def test_blocking_watch_yields_existing_keys_and_then_changes(unharmed_cluster: LocalCluster) -> None:
    with Client(unharmed_cluster.addresses) as client:
        client.put("watch/a", "1")
        changes = client.watch("watch/")
        assert next(changes)[:2] == (b"watch/a", [b"1"])
        assert next(changes).key is None
        begun = monotonic()
        client.put("watch/b", "2")
        assert next(changes)[:2] == (b"watch/b", [b"2"])
        assert monotonic() - begun < 2
        client.delete("watch/a")
        assert next(changes).values == []
        changes.close()
        assert next(client.watch("watch/none")).key is None
        with pytest.raises(UnknownKeyspace):
            next(Client(unharmed_cluster.addresses, keyspace="nowhere").watch())


def test_watch_accepts_long_heartbeat_intervals_and_rejects_long_prefixes(unharmed_cluster: LocalCluster) -> None:
    with Client(unharmed_cluster.addresses, deadline_ms=600_000) as client:
        client.put("beat/a", "1")
        changes = client.watch("beat/", beat_s=inf)
        assert [next(changes).key, next(changes).key] == [b"beat/a", None]
        client.put("beat/b", "1")
        assert next(changes).key == b"beat/b"
        with pytest.raises(TooLarge):
            next(client.watch("x" * 1025))


def test_inherited_watch_raises_in_a_forked_child(unharmed_cluster: LocalCluster) -> None:
    with Client(unharmed_cluster.addresses) as client:
        client.put("fork/a", "1")
        changes = client.watch("fork/")
        next(changes)
        child = os.fork()
        if not child:
            signal.alarm(10)
            try:
                next(changes)
            except RuntimeError:
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        assert next(changes).key is None


@pytest.mark.long
def test_watch_fails_over_to_another_node(cluster: LocalCluster) -> None:
    async def main() -> dict[bytes, bytes | None]:
        known: dict[bytes, bytes | None] = {}
        async with AsyncClient(cluster.addresses) as client:

            async def follow() -> None:
                async for change in client.watch("moving/", beat_s=0.5):
                    if change.key is not None:
                        # A put that was in flight on a killed node can return as a sibling.
                        newest = max(change.values, key=int, default=None)
                        assert int(newest or b"0") >= int(known.get(change.key) or b"0")
                        known[change.key] = newest
                    elif len(known) == 20 and set(known.values()) == {b"99"}:
                        return

            async def write() -> None:
                for number in range(100):
                    for key in range(20):
                        while True:
                            try:
                                await client.put(f"moving/{key}", str(number), deadline_ms=1000)
                            except ClientError:
                                continue
                            break

            async with asyncio.timeout(60), asyncio.TaskGroup() as group:
                group.create_task(follow())
                group.create_task(write())
                for name in cluster.names:
                    await asyncio.sleep(0.3)
                    await asyncio.to_thread(cluster.kill, name)
                    await asyncio.to_thread(cluster.start, name)
        return known

    assert asyncio.run(main()) == {b"moving/%d" % key: b"99" for key in range(20)}


def test_the_command_prints_a_line_for_each_change(unharmed_cluster: LocalCluster) -> None:
    arguments = ["watch", "printed/", "--connect", unharmed_cluster.addresses[0], "-o", "json"]
    command = [sys.executable, "-P", "-m", "kvbus", *arguments]
    with Client(unharmed_cluster.addresses) as client:
        client.put("printed/1", "a")
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment(), encoding="utf-8") as process:
            assert process.stdout is not None
            watchdog = Thread(target=process.wait, args=(30,), daemon=True)
            watchdog.start()
            assert json.loads(process.stdout.readline()) == {"key": "printed/1", "values": ["a"]}
            client.delete("printed/1")
            assert json.loads(process.stdout.readline()) == {"key": "printed/1", "values": []}
            process.terminate()
