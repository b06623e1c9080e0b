"""TTLs in CP keyspaces. Once a value has been reported as expired, no client sees it again."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.errors import Conflict
from kvbus.sim.client import SimClient
from kvbus.sim.world import World
from kvbus_modes.cp.raft import expiry, receipts
from kvbus_modes.cp.raft.expiry import ExpiryCollector
from kvbus_storage.table.table import Table
from tests.sim.support.worlds import settled_world


def cluster() -> World:
    return settled_world(3, keyspaces={"default": Keyspace(name="default", mode="cp")}, partitions=4, run_seconds=2)


def test_value_expires_after_its_ttl() -> None:
    world = cluster()
    with world.client("n1") as client:
        client.put(b"k", b"v", ttl_ms=3000)
        client.put(b"stays", b"v")
        (found,) = (entry for entry in client.scan(with_values=True, with_ttl=True) if entry.key == b"k")
        assert 2500 < (found.ttls_ms[0] or 0) <= 3000
        assert client.get(b"k").value == b"v"
        world.timeline.run(3)
        assert client.get(b"k").value is None
        assert [entry.key for entry in client.scan()] == [b"stays"]
    with world.client("n2") as client:
        assert client.cas(b"k", b"new", rev=0).rev


def test_unreleased_lock_can_be_acquired_after_its_ttl() -> None:
    world = cluster()
    with world.client("n1") as one, world.client("n2") as other:
        one.cas(b"lock", b"one", rev=0, ttl_ms=2000)
        with pytest.raises(Conflict):
            other.cas(b"lock", b"other", rev=0, ttl_ms=2000)
        world.timeline.run(2)
        taken = other.cas(b"lock", b"other", rev=0, ttl_ms=2000)
        with pytest.raises(Conflict):
            one.cas(b"lock", b"one", rev=0)
        assert one.get(b"lock").rev == taken.rev


@pytest.mark.parametrize("reads", [False, True])
def test_expired_value_does_not_reappear_under_a_leader_with_a_slow_clock(
    reads: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Disable background expiry, so that only a request that finds an expired value removes it.
    monkeypatch.setattr(ExpiryCollector, "poll", lambda *_: (0, []))
    world = cluster()
    keys = [b"%d" % number for number in range(20)]
    with world.client("n1") as client:
        for key in keys:
            client.put(key, b"v", ttl_ms=2000)
    world.timeline.run(2.05)
    with world.client("n1") as client:
        gone = (
            [key for key in keys if client.get(key).value is None]
            if reads
            else [key for key in keys if told_absent(client, key)]
        )
    assert gone == keys
    for process in world.processes.values():
        process.clock.jump_ms(-60_000)
    with world.client("n2") as client:
        assert [key for key in keys if client.get(key).value is not None] == []


def told_absent(client: SimClient, key: bytes) -> bool:
    try:
        client.cas(key, b"x", rev=12345)
    except Conflict as error:
        return bool(error.details["rev"] == 0)
    return False


def test_expired_values_are_removed_from_all_replicas_without_being_read() -> None:
    world = cluster()
    with world.client("n1") as client:
        client.put_many({b"%04d" % number: b"v" for number in range(1500)}, ttl_ms=3000)
        client.put(b"stays", b"v", ttl_ms=3_600_000)
        world.timeline.run(2)
        assert len(list(client.scan())) == 1501
        world.timeline.run(8)
        assert [entry.key for entry in client.scan()] == [b"stays"]
    assert [sum(1 for _ in process.engine.scan(b"", b"\xff" * 9)) for process in world.processes.values()] == [1, 1, 1]


def one_leader() -> World:
    return settled_world(1, keyspaces={"default": Keyspace(name="default", mode="cp")}, partitions=4, run_seconds=2)


def stored(world: World) -> int:
    return sum(1 for _ in world.processes["n1"].engine.scan(b"", b"\xff" * 9))


def test_removal_keeps_up_with_20_000_expiries_per_second() -> None:
    world = one_leader()
    with world.client("n1") as client:
        for batch in range(20):
            client.put_many({b"%d %d" % (number, batch): b"" for number in range(1000)}, ttl_ms=100)
            world.timeline.run(0.05)
    assert stored(world) < 8000


def test_expired_records_among_many_live_ones_are_removed_in_few_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    world = one_leader()
    with world.client("n1") as client:
        for batch in range(40):
            keys = [b"%d %d" % (number, batch) for number in range(500)]
            client.put_many(dict.fromkeys(keys, b""), ttl_ms=2000 + 100 * batch)
    examined, entries = [], Table.entries

    def recording_entries(table, block):
        keys, records = entries(table, block)
        examined.extend(keys)
        return keys, records

    world.timeline.run(1.5)
    monkeypatch.setattr(Table, "entries", recording_entries)
    world.timeline.run(8)
    assert stored(world) == 0
    assert 20_000 <= len(examined) < 5 * 20_000


def test_receipts_are_removed_while_keys_keep_expiring(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receipts, "_REMOVAL_BATCH_KEYS", 2)
    world = one_leader()
    with world.client("n1") as client:
        for number in range(100):
            client.incr(b"counter", id=str(number))
    # Every step finds an expired key to remove.
    monkeypatch.setattr(
        ExpiryCollector, "poll", lambda *_: (0, [Keyspace(name="default", mode="cp").engine_head(0) + b"k"])
    )
    world.processes["n1"].clock.jump_ms(3 * 3_600_000)
    world.timeline.run(3)
    assert stored(world) == 1


def test_lag_reports_expired_records_that_wait_for_their_removal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvbus.store.expiry_spans._CHUNK_RECORDS", 1)
    monkeypatch.setattr("kvbus.store.time_index._READ_RECORDS", 1)
    monkeypatch.setattr(expiry, "_MAX_READS", 1)
    monkeypatch.setattr("kvbus.core.pacing.SLICE_SECONDS", 0.03)
    monkeypatch.setattr("kvbus.core.pacing._MIN_SLICE_SECONDS", 0.02)
    world = one_leader()
    with world.client("n1") as client:
        client.put_many({b"%d" % number: b"" for number in range(200)}, ttl_ms=1000)
    world.timeline.run(4.5)
    assert 2 <= world.processes["n1"].node.stats()["cp_collection_lag_seconds"] <= 3
    world.kill("n1")
    world.timeline.run(10)
    world.start("n1")
    stats = world.processes["n1"].node.stats
    world.timeline.run(5, until=lambda: stats()["cp_collection_lag_seconds"] > 0)
    assert 13 <= stats()["cp_collection_lag_seconds"] <= 16
    world.timeline.run(20)
    assert (stored(world), world.processes["n1"].node.stats()["cp_collection_lag_seconds"]) == (0, 0)
