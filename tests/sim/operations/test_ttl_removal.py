"""``touch(key, None)`` removes a TTL without writing the value, in every kind of keyspace."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.sim.client import SimClient
from tests.sim.support.node_requests import concurrently
from tests.sim.support.touch_cluster import KEYSPACES
from tests.sim.support.worlds import settled_world

TYPED = {f"typed_{mode}": Keyspace(name=f"typed_{mode}", mode=mode, typed=True) for mode in ("ap", "cp")}
ALL = KEYSPACES | TYPED
TTL_MS = 2000


@pytest.fixture(scope="module")
def five():
    return settled_world(5, seed=1, partitions=4, keyspaces=ALL, run_seconds=4)


@pytest.mark.parametrize("retry_writes", [False, True])
@pytest.mark.parametrize("keyspace", ALL)
def test_value_outlives_its_removed_ttl_and_keeps_its_version(five, keyspace, retry_writes):
    reader = five.client(keyspace=keyspace)
    written = {node: reader.put(node, b"v", ttl_ms=TTL_MS) for node in five.names}
    for node in five.names:
        shell = five.open_shell(node, routing="direct", beside=node, retry_writes=retry_writes)
        client = SimClient(shell, five._pass_time, keyspace=keyspace, deadline_ms=5000)
        assert (client.touch(node, None), client.touch(b"absent", None)) == (True, False)
    five.timeline.run(2 * TTL_MS / 1000)
    for node, put in written.items():
        found = reader.get(node, with_ttl=True)
        assert (found.values, found.ttl_ms, found.rev) == ([b"v"], None, put.rev)
        assert found.ctx == put.ctx or keyspace in TYPED
    assert reader.touch("n1", 100)
    five.timeline.run(0.2)
    assert not reader.touch("n1", None)
    assert reader.get("n1").values == reader.get(b"absent").values == []


@pytest.mark.parametrize("keyspace", TYPED)
def test_concurrent_increments_survive(five, keyspace):
    client, fields = five.client(keyspace=keyspace), {"ks": keyspace, "key": b"counter"}
    client.incr(b"counter", ttl_ms=60_000)
    increments = [(node, {"op": "incr", **fields}) for node in five.names]
    replies = concurrently(five, ("n2", {"op": "touch", "persist": True, **fields}), *increments)
    assert all(reply["ok"] for reply in replies)
    five.timeline.run(61)
    assert client.get(b"counter").value == b"%d" % (1 + len(increments))


@pytest.mark.parametrize("keyspace", ["default", "typed_ap"])
def test_coordinator_that_has_missed_the_value_removes_its_ttl(keyspace):
    world = settled_world(3, seed=1, partitions=4, keyspaces=ALL, run_seconds=4)
    world.kill("n3")
    world.client("n1", keyspace=keyspace).put(b"k", b"v", ttl_ms=60_000)
    world.start("n3")
    assert world.client("n3", keyspace=keyspace).touch(b"k", None, cl="all")
    found = world.client("n1", keyspace=keyspace).get(b"k", with_ttl=True)
    assert (found.value, found.ttl_ms) == (b"v", None)


def test_outdated_revision_keeps_the_ttl(five):
    client = five.client(keyspace="bank")
    first, second = (client.put(b"k", b"v", ttl_ms=60_000).rev for _ in range(2))
    assert not client.touch(b"k", None, rev=first)
    assert client.get(b"k", with_ttl=True).ttl_ms is not None
    assert client.touch(b"k", None, rev=second)
