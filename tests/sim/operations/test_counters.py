"""Increments in CP keyspaces. Each increment is applied exactly once, even if leaders fail."""

from random import Random

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.errors import BadRequest, ClientError, RequestTimeout, Unsupported
from kvbus.testing.harness.simulated import SimulatedCluster

pytestmark = pytest.mark.tier("nightly")


KEYSPACES = {"default": Keyspace(name="default", mode="cp"), "cart": Keyspace(name="cart", mode="ap")}


def counted(cluster: SimulatedCluster, key: bytes, ids: list[bytes]) -> list[int]:
    """Increment ``key`` once for each of ``ids``, and retry each increment until it is acknowledged."""
    numbers: dict[bytes, int] = {}
    while missing := [each for each in ids if each not in numbers]:
        with cluster.client(deadline_ms=1000).pipeline(raise_on_error=False) as batch:
            tickets = {each: batch.incr(key, id=each) for each in missing}
        for each, ticket in tickets.items():
            try:
                numbers[each] = ticket.result()
            except ClientError:
                cluster.sleep(0.2)
    return [numbers[each] for each in ids]


@pytest.mark.parametrize("seed", range(6))
def test_each_id_counts_once_despite_kills_network_partitions_and_pauses(seed: int) -> None:
    cluster, random = SimulatedCluster(3, KEYSPACES, seed=seed), Random(seed)
    ids = [b"%d" % number for number in range(120)]
    found: list[int] = []
    for start in range(0, len(ids), 8):
        # Two simultaneous faults could leave the cluster without a majority.
        cluster.wait_converged()
        name = random.choice(cluster.names)
        trouble = random.choice(("kill", "cut", "pause", "none"))
        if trouble == "kill":
            cluster.kill(name)
        cut = cluster.partition(name) if trouble == "cut" else None
        pause = cluster.pause(name) if trouble == "pause" else None
        found += counted(cluster, b"hot", ids[start : start + 8])
        if trouble == "kill":
            cluster.start(name)
        for each in filter(None, (cut, pause)):
            each.end()
    cluster.wait_converged()
    client = cluster.client()
    assert sorted(found) == [*range(1, len(ids) + 1)]
    assert client.get(b"hot").value == b"%d" % len(ids)
    assert [client.incr(b"hot", id=each) for each in ids[:9]] == found[:9]
    assert [entry.key for entry in client.scan()] == [b"hot"]


def test_increments_pipelined_with_other_writes_take_effect_in_order() -> None:
    cluster = SimulatedCluster(3, KEYSPACES)
    with cluster.client().pipeline() as batch:
        batch.put(b"k", b"10")
        first = batch.incr(b"k")
        second = batch.incr(b"k", -5)
        batch.put(b"k", b"100")
        third = batch.incr(b"k", 7)
        batch.delete(b"k")
        fourth = batch.incr(b"k")
    assert [each.result() for each in (first, second, third, fourth)] == [11, 6, 107, 1]


def test_counter_keeps_its_ttl() -> None:
    cluster = SimulatedCluster(3, KEYSPACES)
    client = cluster.client()
    assert client.incr(b"k", ttl_ms=5000) == 1
    cluster.sleep(3)
    assert client.incr(b"k", ttl_ms=60_000) == 2
    cluster.sleep(3)
    assert client.incr(b"k") == 1


def test_invalid_increment_is_rejected_and_leaves_the_value_unchanged() -> None:
    cluster = SimulatedCluster(3, KEYSPACES)
    client = cluster.client()
    for value in (b"ten", b"", b" 1", b"1_0", b"1" * 20):
        client.put(b"k", value)
        with pytest.raises(BadRequest, match="is not an integer"):
            client.incr(b"k")
        assert client.get(b"k").value == value
    client.put(b"k", b"%d" % (2**63 - 1))
    with pytest.raises(BadRequest, match="does not fit in 64 bits"):
        client.incr(b"k")
    with pytest.raises(Unsupported, match="concurrent increments would conflict; use a CP keyspace"):
        client.incr(b"k", keyspace="cart")


def test_minority_rejects_increments() -> None:
    cluster = SimulatedCluster(3, KEYSPACES)
    lone = cluster.client("n1", deadline_ms=1000)
    assert lone.incr(b"k") == 1
    with cluster.partition("n1"):
        cluster.sleep(3)
        with pytest.raises(ClientError) as caught:
            lone.incr(b"k")
        assert not isinstance(caught.value, RequestTimeout)
    cluster.wait_linked()
    assert lone.incr(b"k") == 2


def test_increment_ids_are_removed_within_three_hours() -> None:
    cluster = SimulatedCluster(3, KEYSPACES)
    counted(cluster, b"hot", [b"%d" % number for number in range(20)])
    cluster.sleep(1)
    processes = cluster.world.processes.values()
    held = sum(process.engine.stats()["keys"] for process in processes)
    for process in processes:
        process.clock.jump_ms(3 * 3_600_000)
    cluster.sleep(10)
    left = sum(process.engine.stats()["keys"] for process in processes)
    assert held - left == 3 * 20
    assert cluster.client().get(b"hot").value == b"20"
