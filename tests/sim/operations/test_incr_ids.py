"""An increment with an id counts once within an hour, whatever the TTL of its counter."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.sim.disk import MemoryDisk
from kvbus.testing.harness.simulated import SimulatedCluster
from tests.sim.support.long_receipts import long_receipts
from tests.sim.support.membership import end_moves
from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.rebuilds import wait_until_ready
from tests.sim.support.restarts import start_with
from tests.sim.support.worlds import settled_world

KEYSPACES = {"default": Keyspace(name="default", mode="cp")}
HOUR_MS = 3_600_000
SHORT, LONG = 26, 1051


def advance_clocks(cluster, milliseconds):
    for process in cluster.world.processes.values():
        process.clock.jump_ms(milliseconds)
    cluster.sleep(10)


def receipts(cluster):
    return [len(receipt_key_lengths(cluster.world, name)) for name in cluster.world.names]


def receipt_key_lengths(world, name):
    keys = [key for key, _ in world.processes[name].engine.scan(b"", b"\xff" * 8)]
    return sorted(len(key) for key in keys if not key.endswith(b"counter"))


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


def three_nodes(**settings):
    return settled_world(3, seed=1, keyspaces=KEYSPACES, partitions=4, raft_groups=1, run_seconds=5, **settings)


def count(world, *ids, near="n1"):
    with world.client(near) as client:
        numbers = [client.incr(b"counter", id=each) for each in ids]
    world.timeline.run(1)
    return numbers


def restart(world, name, *, is_emptied=False):
    world.kill(name)
    start_with(world, name, MemoryDisk() if is_emptied else None)
    wait_until_ready(world, name)
    world.timeline.run(5)


def test_stored_long_receipts_still_count_and_new_ones_get_short_keys():
    world = three_nodes()
    with long_receipts():
        assert count(world, b"a") == [1]
    assert receipt_key_lengths(world, "n3") == [LONG]
    restart(world, "n3")
    assert count(world, b"a", b"b", b"b") == [1, 2, 2]
    assert receipt_key_lengths(world, "n3") == [SHORT, LONG]
    for process in world.processes.values():
        process.clock.jump_ms(2 * HOUR_MS)
    world.timeline.run(10)
    assert receipt_key_lengths(world, "n3") == []


def test_a_snapshot_carries_the_receipts_of_both_forms(monkeypatch):
    limit_logs(monkeypatch, 100)
    world = three_nodes()
    with long_receipts():
        count(world, b"a")
    count(world, b"b", b"c")
    restart(world, "n3", is_emptied=True)
    assert receipt_key_lengths(world, "n3") == [SHORT, SHORT, LONG]
    for name in ("n1", "n2"):
        restart(world, name, is_emptied=True)
    assert count(world, b"a", b"b", b"c", b"d") == [1, 2, 3, 4]


def test_receipts_move_with_their_replica():
    world = three_nodes(grows=True)
    count(world, b"a")
    world.join("n4")
    world.timeline.run(5)
    end_moves(world)
    source = next(name for name in world.names if receipt_key_lengths(world, name))
    world.change_members("admin.leave", {"name": source})
    world.timeline.run(5)
    end_moves(world)
    world.timeline.run(5)
    assert [receipt_key_lengths(world, name) for name in world.members()] == [[SHORT]] * 3
    assert receipt_key_lengths(world, source) == []


@pytest.mark.parametrize("kills_leader", [False, True])
def test_forget_ids_is_pending_until_the_newest_id_is_forgotten(kills_leader):
    world = three_nodes()
    leader = next(name for name in world.names if world.processes[name].node.stats()["cp_leaders"])
    nodes = [world.client(name) for name in world.names if not (kills_leader and name == leader)]
    for node in nodes:
        node.ping()
    world.client(leader).incr(b"counter", id=b"order")
    if kills_leader:
        world.kill(leader)
    while [node for node in nodes if node.admin("forget_ids")["pending"]]:
        assert world.timeline.now < 30
    assert nodes[0].incr(b"counter", id=b"order") == 2
