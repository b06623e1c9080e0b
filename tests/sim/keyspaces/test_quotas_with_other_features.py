"""A quota meets each other feature, with each engine that enforces quotas.

Every row uses its feature below the quota, where nothing may be refused. The part after its ``yield`` runs
when a flood has been stopped. In the end, deleting the flood must let writes resume.
"""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from kvbus import Client, LockTimeout
from kvbus.core.backup.marker import MARKER_KEY
from kvbus.core.keyspace import Keyspace
from kvbus.errors import QuotaExceeded
from kvbus.node.keyspace_stats import stored_bytes
from kvbus.plugins import engine_plugin
from kvbus.sim.disk import MemoryDisk
from kvbus.testing.harness.simulated import SimulatedCluster
from tests.sim.support.redis_gateway import simulated_gateway
from tests.sim.support.restarts import restart
from tests.sim.support.saved_keyspace import SavedKeyspace
from tests.sim.support.switches import switch

QUOTA_BYTES, VALUE_BYTES = 60_000, 2_000
MANY = QUOTA_BYTES // 20
"""This many receipts or deleted keys exceed the quota."""


def repeatable_writes(cluster, client):
    with Client.from_url(cluster.url(), retry_writes=True) as retrying:
        for _ in range(MANY // 100):
            with retrying.pipeline() as pipeline:
                for number in range(100):
                    pipeline.incr(f"hits/{number}")
        yield
        with pytest.raises(QuotaExceeded):
            retrying.incr("hits/0")
    assert int(client.get("hits/0").value) == MANY // 100


def gateway(cluster, client):
    with simulated_gateway(cluster) as running:
        redis = running.connect("default")
        for count in range(1, MANY // 100 + 1):
            assert redis.pipeline(*(f"INCR hits/{number}" for number in range(100))) == [count] * 100
        yield
        assert (redis("INCR", "hits/0")[:3], redis("DEL", "hits/0")) == ("OOM", 1)


def locks(cluster, client):
    async def outlast_the_ttl():
        await asyncio.sleep(60)
        assert lock.is_held
        with pytest.raises(LockTimeout, match="exceeds its quota"):
            await async_client.lock("other", ttl_ms=30_000, timeout_ms=1000).acquire()
        await lock.release()

    with asyncio.Runner() as runner:
        async_client = cluster.async_client()
        runner.run((lock := async_client.lock("held", ttl_ms=30_000)).acquire())
        yield
        runner.run(outlast_the_ttl())


def ttls(cluster, client):
    for turn in range(4):
        values = {f"session/{turn}/{number}": Random(number).randbytes(VALUE_BYTES) for number in range(12)}
        client.put_many(values, ttl_ms=1000, raise_on_error=True)
        cluster.sleep(20)
    client.put("session", "1", ttl_ms=600_000)
    yield
    client.touch("session", ttl_ms=1)


def queue(cluster, client):
    client.put_many({f"doc/{at}": Random(at).randbytes(5000) for at in range(200)}, keyspace="other")
    for turn in range(MANY // 50):
        jobs = [Random(f"{turn} {number}").randbytes(30) for number in range(50)]
        client.put_many(dict.fromkeys(jobs, "resize"), raise_on_error=True)
        client.delete_many(jobs, raise_on_error=True)
        client.put_many({f"doc/{turn}/{at}": Random(at).randbytes(5000) for at in range(3)}, keyspace="other")
        cluster.sleep(1)
    yield


def switch_of_modes(cluster, client):
    client.put("kept", "1")
    switch(cluster.world)
    yield
    assert client.get("kept").value == b"1"


def rebuild(cluster, client):
    yield
    restart(cluster.world, "n2", MemoryDisk())
    cluster.wait_converged()
    assert size_on(cluster, "n2") == pytest.approx(size_on(cluster, "n1"), rel=0.2)


def restore(cluster, client):
    client.put("good", "1")
    saved = SavedKeyspace(cluster.world)
    client.delete("good")
    client.put("gone", "1")
    yield
    with pytest.raises(QuotaExceeded):
        saved.restore()
    with pytest.raises(QuotaExceeded):
        saved.restore(prefix=b"go", confirm_deletions=lambda counts: None)
    assert (client.get(MARKER_KEY).value, client.get("gone").value) == (None, b"1")
    markers = []
    saved.client.before["delete"] = lambda: markers.extend(client.get(MARKER_KEY).values)
    saved.restore(confirm_deletions=lambda counts: None)
    assert (len(markers), [entry.key for entry in client.scan()]) == (1, [b"good"])


def size_on(cluster, name):
    node = cluster.world.processes[name].node
    return stored_bytes(node.engine, node.keyspaces)["default"]


def flood(cluster, client):
    """Store values until the quota refuses one, and then lower the quota, so that no compaction can make room."""
    flooded_bytes = 0
    with suppress(QuotaExceeded):
        while flooded_bytes < 2 * QUOTA_BYTES:
            client.put(f"flood/{flooded_bytes}", Random(flooded_bytes).randbytes(VALUE_BYTES))
            flooded_bytes += VALUE_BYTES
            cluster.sleep(0.1)
    assert QUOTA_BYTES / 2 < flooded_bytes <= QUOTA_BYTES * 1.15
    client.admin("keyspace", {"name": "default", "quota_bytes": QUOTA_BYTES // 3})
    cluster.sleep(1)


@pytest.mark.parametrize("engine", ["lsm", "memory"])
@pytest.mark.parametrize("feature", [repeatable_writes, gateway, locks, ttls, queue, switch_of_modes, rebuild, restore])
def test_quota_stops_only_a_flood(monkeypatch, feature, engine):
    monkeypatch.setattr("kvbus.sim.process.engine_plugin", lambda name: engine_plugin(engine))
    nodes = 3 if feature is rebuild else 1
    shared = {"mode": "cp", "n": nodes, "r": nodes // 2 + 1, "w": nodes // 2 + 1}
    keyspaces = {
        "default": Keyspace(name="default", placement="tags", quota_bytes=QUOTA_BYTES, **shared),
        "other": Keyspace(name="other", **shared),
    }
    with SimulatedCluster(nodes, keyspaces) as cluster, cluster.client() as client:
        if feature is restore:

            async def sleep_in_virtual_time(seconds, sleep=asyncio.sleep):
                cluster.world.timeline.run(seconds)
                await sleep(0)

            monkeypatch.setattr(asyncio, "sleep", sleep_in_virtual_time)
        parts = feature(cluster, client)
        next(parts)
        flood(cluster, client)
        next(parts, None)
        client.delete_prefix("flood/")
        cluster.sleep(15)
        client.put("after", "1")
