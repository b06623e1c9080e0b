"""The locks of both clients on real nodes, and twenty processes that contend for one lock under faults."""

import asyncio
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from time import monotonic, sleep

import pytest

from kvbus import AsyncClient, Client, LockLost, LockTimeout, lock_value
from kvbus.core.faults.partition_spec import parse_partition
from kvbus.local.temporary import TemporaryCluster
from tests.live.local_cluster import local_cluster
from tests.live.polling import wait_for

pytestmark = pytest.mark.tier("data")


CP = {"default": {"mode": "cp"}}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("lock"), nodes=1, mode="cp") as cluster:
        yield cluster


def test_blocking_lock_renews_itself_and_reports_its_loss(node):
    with Client(node.addresses) as client:
        lock = client.lock("sync", ttl_ms=1000, value="me")
        with lock:
            assert not lock.wait_lost(1300)
            assert lock_value(client.get("sync").value) == b"me"
            with pytest.raises(LockTimeout):
                client.lock("sync", ttl_ms=1000, timeout_ms=0).acquire()
            with pytest.raises(RuntimeError, match="not reentrant"):
                lock.acquire()
        first = lock.token
        assert (lock.is_held, client.get("sync").value) == (False, None)
        lock.acquire()
        client.delete("sync")
        assert (lock.wait_lost(), lock.token > first) == (True, True)
        for call in (lock.check, lock.release):
            with pytest.raises(LockLost):
                call()
        # The TTL is long, because the client reports no loss if the TTL expires while it releases the lock.
        lock = client.lock("sync", ttl_ms=60_000)
        with pytest.raises(LockLost), lock:
            client.delete("sync")
        with pytest.raises(KeyError), lock:
            raise KeyError(client.delete("sync"))


def test_threads_share_a_semaphore(node):
    def work(_):
        with limit as permit:
            permits.append(permit)
            count = sum(each.is_held for each in permits)
            sleep(0.05)
            return count, limit.token == permit.token

    with Client(node.addresses) as client, ThreadPoolExecutor(12) as pool:
        limit, permits = client.semaphore("threads", 3, ttl_ms=60_000, timeout_ms=30_000), []
        counts, has_own_tokens = zip(*pool.map(work, range(24)), strict=True)
        assert (max(counts), all(has_own_tokens)) == (3, True)
        assert limit.acquire() is True
        pool.submit(limit.release).result()
        assert list(client.scan("threads/")) == []


def test_closing_the_client_loses_its_lock(node):
    with Client(node.addresses) as client:
        lock = client.lock("closed", ttl_ms=600)
        lock.acquire()
    assert lock.wait_lost()
    with pytest.raises(LockLost, match="closed"):
        lock.check()


def test_async_lock_renews_itself_and_survives_cancellation(node):
    async def main():
        async with AsyncClient(node.nodes["n1"].client) as client:
            async with client.lock("async", ttl_ms=1000) as first:
                second = client.lock("async", ttl_ms=1000)
                waiting = asyncio.create_task(second.acquire())
                assert not await first.wait_lost(1300)
                assert not waiting.done()
            await waiting
            assert second.token > first.token
            await client.delete("async")
            assert await second.wait_lost()
            with pytest.raises(LockLost):
                await second.release()

            lock = client.lock("cancelled", ttl_ms=60_000)
            acquiring = asyncio.create_task(lock.acquire())
            while not lock._lease._written:
                await asyncio.sleep(0)
            acquiring.cancel()
            with pytest.raises(asyncio.CancelledError):
                await acquiring
            assert (await client.get("cancelled")).value is None

    asyncio.run(main())


CONTENDER = """
import asyncio, os, sys, time
from kvbus import AsyncClient, Client, LockLost

kind, address, path = sys.argv[1:]
log = os.open(path, os.O_WRONLY | os.O_APPEND)
options = {"routing": "direct", "deadline_ms": 1000}

def write(event, lock):
    os.write(log, f"{event} {lock.token} {os.getpid()}\\n".encode())

def blocking():
    client = Client(address, **options)
    while True:
        try:
            with client.lock("lock", ttl_ms=1500) as lock:
                for _ in range(6):
                    lock.check()
                    write("checked", lock)
                    time.sleep(0.05)
                    write("write", lock)
        except LockLost:
            write("lost", lock)
        time.sleep(0.2)

async def concurrent():
    client = AsyncClient(address, **options)
    while True:
        try:
            async with client.lock("lock", ttl_ms=1500) as lock:
                for _ in range(6):
                    lock.check()
                    write("checked", lock)
                    await asyncio.sleep(0.05)
                    write("write", lock)
        except LockLost:
            write("lost", lock)
        await asyncio.sleep(0.2)

blocking() if kind == "sync" else asyncio.run(concurrent())
"""


def events(path):
    return [(event, int(token), int(pid)) for event, token, pid in map(str.split, path.read_text().splitlines())]


def next_holder(path):
    """Wait until a process writes in a new tenure, and return its id."""
    seen = max((token for _, token, _ in events(path)), default=0)

    def new_holders():
        return [pid for event, token, pid in events(path) if event == "write" and token > seen]

    return wait_for(new_holders, "no process acquires the lock", seconds=30, pause_seconds=0.02)[-1]


@pytest.mark.long
def test_fenced_resource_never_accepts_a_stale_holder(tmp_path):
    (path := tmp_path / "resource").touch()
    processes, node_of = {}, {}
    with TemporaryCluster(3, CP) as cluster:
        names = list(cluster.nodes)

        def start():
            name, kind = names[len(processes) % 3], ("sync", "async")[len(processes) % 2]
            process = subprocess.Popen([sys.executable, "-c", CONTENDER, kind, cluster.nodes[name].client, path])
            processes[process.pid], node_of[process.pid] = process, name

        killed = set()
        try:
            for _ in range(20):
                start()
            next_holder(path)
            end = monotonic() + 30
            while monotonic() < end:
                os.kill(paused := next_holder(path), signal.SIGSTOP)
                next_holder(path)
                os.kill(paused, signal.SIGCONT)

                os.kill(victim := next_holder(path), signal.SIGKILL)
                killed.add(victim)
                start()

                name = node_of[next_holder(path)]
                cluster.cut(parse_partition(f"{name} | {','.join(set(names) - {name})}", names))
                sleep(2.5)
                cluster.heal()

                cluster.nodes[name := node_of[next_holder(path)]].kill()
                sleep(1)
                cluster.start(name)
            next_holder(path)
            assert {pid for pid, process in processes.items() if process.poll() is not None} == killed
        finally:
            for process in processes.values():
                process.kill()
                process.wait()

    # The order of the appends is the order in which the resource receives the writes.
    history, highest, accepted, rejected = events(path), 0, [], []
    for event, token, pid in history:
        if event == "write":
            highest = max(highest, token)
            (accepted if token == highest else rejected).append((token, pid))
    tenures = [tenure for tenure, _ in groupby(accepted)]
    assert len({token for token, _ in tenures}) == len(tenures), "two processes had the same token"
    # Every rejected write must come from a lock that reported its loss. Otherwise the tokens are out of order.
    lost = {(token, pid) for event, token, pid in history if event == "lost"}
    assert {tenure for tenure in rejected if tenure[1] not in killed} <= lost
    # A stale holder can complete the write that it had begun, but its next check fails.
    assert len(rejected) == len(set(rejected))
    print(f"{len(tenures)} tenures, {len(accepted)} writes accepted, {len(rejected)} rejected, {len(lost)} locks lost")
    assert len(tenures) >= 10
    assert rejected, "no stale holder wrote, so the run shows nothing"
