"""No step of a node touches all keys of a large Raft group, whichever way the group is sent, dropped or expired."""

import pytest

from kvbus.core.keyspace import Keyspace, key_range
from kvbus.node import dropped_data
from kvbus.node.machine import Node
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import EngineSettings
from kvbus.sim import process
from kvbus.store import range_removal
from kvbus_modes.cp import replicas
from kvbus_modes.cp.raft import expiry, group_store, snapshots
from kvbus_modes.cp.requests import engine_reads
from kvbus_storage import sorted_keys
from kvbus_storage.lsm import time_search
from kvbus_storage.lsm.engine import LsmEngine
from kvbus_storage.memory_engine import MemoryEngine
from kvbus_storage.memtable import Memtable
from tests.sim.support.node_requests import ask
from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.rebalancing import finish, leave, replicas_of, roles, wait_for
from tests.sim.support.restarts import restart
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


KEYS = [b"%05d" % number for number in range(4000)]
MOST_PER_STEP = 1500
"""A step of the LSM engine may copy or rebuild its memtables, which hold about 800 keys each in these tests."""
SPACE = Keyspace(name="default", mode="cp", placement="one")
ENGINES = pytest.mark.parametrize("engine", ["lsm", "memory"])


class Meter:
    """Counts the keys that engines read, copy, write and purge. ``most`` is the highest count of one step."""

    def __init__(self, monkeypatch):
        self.total = self.most = 0
        self._monkeypatch = monkeypatch
        for engine in (LsmEngine, MemoryEngine):
            self._wrap(engine, "iterate", self._iterate)
            for name in ("iterate_chunks", "iterate_with_tombstones"):
                self._wrap(engine, name, lambda chunks, *_: (self._count(c, len(c[0])) for c in chunks))
        self._wrap(LsmEngine, "iterate_unindexed", self._iterate)
        self._wrap(time_search, "_records", lambda result, *_: self._count(result, len(result[0])))
        self._wrap(Memtable, "put", lambda result, table, keys, *_: self._count(result, len(keys)))
        self._wrap(Memtable, "delete", lambda result, table, keys: self._count(result, len(keys)))
        self._wrap(Memtable, "range", lambda result, *_: self._count(result, len(result[0])))
        self._wrap(Memtable, "copy", lambda result, table: self._count(result, len(table)))
        self._wrap(
            Memtable, "without", lambda result, table, *_: self._count(result, len(table) * (result is not table))
        )
        step = Node.step

        def metered_step(node, tick, out):
            before = self.total
            step(node, tick, out)
            self.most = max(self.most, self.total - before)

        monkeypatch.setattr(Node, "step", metered_step)

    def _wrap(self, owner, name, after):
        original = getattr(owner, name)
        self._monkeypatch.setattr(owner, name, lambda *args, **named: after(original(*args, **named), *args))

    def _count(self, result, keys):
        self.total += keys
        return result

    def _iterate(self, pairs, *_):
        return (self._count(pair, 1) for pair in pairs)


@pytest.fixture
def meter(monkeypatch):
    """Scale the limits of a step down with the size of the group."""
    limit_logs(monkeypatch, 10_000)
    monkeypatch.setattr(replicas, "_APPLY_BATCH_BYTES", 4000)
    monkeypatch.setattr(snapshots, "_PART_BYTES", 4000)
    monkeypatch.setattr(snapshots, "_FAST_PART_SCALE", 1)
    monkeypatch.setattr(dropped_data, "_PURGED_KEYS", 200)
    monkeypatch.setattr(expiry, "_MAX_READS", 1)
    monkeypatch.setattr("kvbus.store.time_index._READ_RECORDS", 200)
    monkeypatch.setattr(engine_reads, "MAX_EXPIRED_KEYS", 200)
    monkeypatch.setattr(group_store, "MANY_KEYS", 1000)
    monkeypatch.setattr(sorted_keys, "_PAGE_KEYS", 64)
    return Meter(monkeypatch)


def cluster(monkeypatch, meter, engine, nodes=3, **options):
    monkeypatch.setattr(process, "engine_plugin", lambda _: engine_plugin(engine))
    keyspaces = {"default": SPACE, "other": Keyspace(name="other", mode="cp")}
    world = settled_world(
        nodes, seed=1, partitions=1, keyspaces=keyspaces, storage=EngineSettings(memory_bytes=1 << 20)
    )
    write(world, "n1", b"v", **options)
    world.timeline.run(2)
    meter.most = 0
    return world


def write(world, near, value, keys=KEYS, **options):
    with world.client(near) as client:
        for first in range(0, len(keys), 100):
            client.put_many(dict.fromkeys(keys[first : first + 100], value), raise_on_error=True, **options)
            world.timeline.run(0.1)


def stored(world, name):
    return [key[6:] for key, _ in world.processes[name].engine.scan(*key_range(SPACE.space))]


def forbid_range_deletions(monkeypatch):
    """Act like a node that always has queued writes."""
    monkeypatch.setattr(range_removal, "prepare_range_drop", lambda engine: False)


@ENGINES
def test_a_replica_moves_and_is_removed_from_its_source(monkeypatch, meter, engine):
    world = cluster(monkeypatch, meter, engine, 4)
    (_, _, old), new = roles(world)
    leave(world, old)
    wait_for(world, lambda: replicas_of(world, old).rebalancer.source.pending_removals)
    wait_for(world, lambda: not replicas_of(world, old).rebalancer.source.pending_removals)
    assert stored(world, old) == []
    finish(world)
    assert stored(world, new) == KEYS
    assert meter.most <= MOST_PER_STEP


@pytest.mark.parametrize(("engine", "is_busy"), [("lsm", False), ("lsm", True), ("memory", False)])
def test_a_snapshot_replaces_the_data_of_a_follower_that_restarts_halfway(monkeypatch, meter, engine, is_busy):
    world = cluster(monkeypatch, meter, engine)
    if is_busy:
        forbid_range_deletions(monkeypatch)
    leader, _, follower = world.owners("default", b"")
    world.kill(follower)
    world.client(leader).delete(KEYS[-1])
    write(world, leader, b"w" * 100, KEYS[:300])
    world.timeline.run(3)
    world.start(follower)
    wait_for(
        world,
        lambda: any(each.position.part > 15 for each in replicas_of(world, follower).snapshots._incoming.values()),
    )
    restart(world, follower, run_seconds=1)
    wait_for(world, lambda: replicas_of(world, follower).is_voter(0))
    assert stored(world, follower) == KEYS[:-1]
    assert meter.most <= MOST_PER_STEP


@ENGINES
def test_a_target_starts_again_after_an_interrupted_move(monkeypatch, meter, engine):
    world = cluster(monkeypatch, meter, engine, 4)
    forbid_range_deletions(monkeypatch)
    (leader, _, old), new = roles(world)
    leave(world, old)
    wait_for(
        world, lambda: any(copy.parts > 15 for copy in replicas_of(world, new).rebalancer.target.transfers.values())
    )
    world.kill(new)
    world.client(leader).delete(KEYS[0])
    world.start(new)
    finish(world)
    assert stored(world, new) == KEYS[1:]
    assert meter.most <= MOST_PER_STEP


@ENGINES
def test_a_dropped_keyspace_is_removed(monkeypatch, meter, engine):
    world = cluster(monkeypatch, meter, engine)
    assert ask(world, "n1", "admin.drop_keyspace", name="default")["ok"]
    world.timeline.run(3)
    assert stored(world, "n1") == []
    assert meter.most <= MOST_PER_STEP


@pytest.mark.parametrize("stale", [False, True])
def test_a_scan_crosses_many_expired_keys(monkeypatch, meter, stale):
    monkeypatch.setattr(expiry.ExpiryCollector, "poll", lambda *_: (0, []))
    world = cluster(monkeypatch, meter, "lsm", keys=[])
    live = [KEYS[0], KEYS[2000], KEYS[-1]]
    world.client(keyspace="other").put_many(dict.fromkeys(live, b"v"))
    with world.client(keyspace="other") as client:
        client.put_many({key: b"v" for key in KEYS if key not in live}, ttl_ms=1000, raise_on_error=True)
        world.timeline.run(3)
        meter.most = 0
        assert [entry.key for entry in client.scan(stale=stale)] == live
    assert meter.most <= MOST_PER_STEP


@ENGINES
def test_an_expiry_reads_only_a_part_of_the_group(monkeypatch, meter, engine):
    world = cluster(monkeypatch, meter, engine)
    client = world.client()
    # The first expiry reads the keys that were added since the leader's first scan.
    for key in (KEYS[0], KEYS[1700], KEYS[3900]):
        meter.total = 0
        client.put(key, b"v", ttl_ms=1000)
        world.timeline.run(5)
        read = meter.total
        assert key not in stored(world, "n1")
    assert read < len(KEYS) // 20
    assert meter.most <= MOST_PER_STEP


def test_a_leader_finds_an_expiry_after_a_restart_without_reading_its_group(monkeypatch, meter):
    world = cluster(monkeypatch, meter, "lsm", 1)
    world.client().put(KEYS[1700], b"v", ttl_ms=5000)
    world.processes["n1"].engine.flush()
    world.timeline.run(2)
    world.kill("n1")
    meter.total = 0
    world.start("n1")
    world.timeline.run(6)
    assert meter.total < len(KEYS) // 5
    assert KEYS[1700] not in stored(world, "n1")


def test_a_whole_group_expires(monkeypatch, meter):
    world = cluster(monkeypatch, meter, "lsm", ttl_ms=8000)
    world.timeline.run(12)
    assert [stored(world, name) for name in world.names] == [[], [], []]
    assert meter.most <= MOST_PER_STEP
