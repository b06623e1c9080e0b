"""An increment with an id counts once within an hour, whatever the TTL of its counter."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.testing.harness.simulated import SimulatedCluster
from kvbus_modes.cp.requests.counters import MAX_USER_KEY_BYTES

KEYSPACES = {"default": Keyspace(name="default", mode="cp")}
HOUR_MS = 3_600_000


def advance_clocks(cluster, milliseconds):
    for process in cluster.world.processes.values():
        process.clock.jump_ms(milliseconds)
    cluster.sleep(10)


def receipts(cluster):
    engines = [process.engine for process in cluster.world.processes.values()]
    return [sum(len(key) > MAX_USER_KEY_BYTES for key, _ in engine.scan(b"", b"\xff" * 8)) for engine in engines]


@pytest.mark.parametrize("later_ms", [0, HOUR_MS - 60_000])
def test_an_id_counts_once_after_its_counter_has_expired_or_got_a_longer_ttl(later_ms):
    cluster = SimulatedCluster(3, KEYSPACES)
    client = cluster.client()
    assert client.incr(b"extended", id=b"order", ttl_ms=2000) == 1
    assert client.incr(b"expired", 5, id=b"order", ttl_ms=2000) == 5
    assert client.touch(b"extended", 2 * HOUR_MS)
    advance_clocks(cluster, later_ms)
    cluster.restart("n1")
    assert client.incr(b"extended", id=b"order", ttl_ms=2000) == 1
    assert client.incr(b"expired", 5, id=b"order", ttl_ms=2000) == 5
    assert (client.get(b"extended").value, client.get(b"expired").value) == (b"1", None)
    cluster.wait_converged()


def test_the_receipt_of_an_expired_counter_is_removed_after_two_hours():
    cluster = SimulatedCluster(3, KEYSPACES)
    cluster.client().incr(b"counter", id=b"order", ttl_ms=2000)
    cluster.sleep(10)
    assert receipts(cluster) == [1, 1, 1]
    advance_clocks(cluster, 2 * HOUR_MS)
    assert receipts(cluster) == [0, 0, 0]
