"""Clusters whose own data has filled some or all of their disks."""

from contextlib import nullcontext
from dataclasses import replace
from errno import ENOSPC
from functools import partial
from itertools import combinations
from operator import setitem
from random import Random

import pytest

from kvbus.cli.status.findings import findings
from kvbus.core.keyspace import Keyspace
from kvbus.core.tick import Effects
from kvbus.errors import ClientError, ReadOnly
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World
from kvbus_modes.ap.frames import NO_DIGEST, write_payload
from tests.sim.support import full_disk_matrix
from tests.sim.support.restarts import restart
from tests.sim.support.surveys import survey_of
from tests.sim.support.worlds import founding_disk

pytestmark = pytest.mark.tier("nightly")


DISK_BYTES = 1_300_000
VALUE = Random(1).randbytes(10_000)
ALL = ("n1", "n2", "n3")


def cluster(mode, small, **settings):
    keyspaces = {"default": Keyspace(name="default", mode=mode, n=3, r=2, w=2, **settings)}
    world = World(3, seed=1, partitions=4, keyspaces=keyspaces, tombstone_grace_seconds=2.0)
    for name in small:
        world.processes[name].disk.size_bytes = DISK_BYTES
    world.settle()
    return world


def fill(world, client, **options):
    """Put keys until the cluster keeps refusing them. Return the stored keys and the last error."""
    keys, errors = [], []
    while len(errors) < 3:
        assert len(keys) < 200
        try:
            client.put(b"%d" % len(keys), VALUE, **options)
            keys, errors = [*keys, b"%d" % len(keys)], []
        except ReadOnly as error:
            errors.append(error)
        world.timeline.run(1.0 if errors else 0.05)
    return keys, errors[-1]


def full_nodes(world):
    return [name for name, process in world.processes.items() if process.engine.stats()["read_only"]]


@pytest.mark.parametrize(("mode", "small"), [("ap", ALL), ("cp", ALL), ("cp", ("n2", "n3"))])
def test_full_cluster_serves_reads_and_deletes_after_a_restart(mode, small):
    world = cluster(mode, small)
    keys, error = fill(world, world.client("n1"))
    assert "disk is full" in error.message
    for name in ALL:
        world.lose_power(name)
        world.start(name)
    world.settle()
    client = world.client("n1")
    assert client.get(keys[0]).value == VALUE
    for key in keys[::2]:
        client.delete(key)
    for number in range(20):
        world.timeline.run(0.05)
        while full_nodes(world):
            assert world.timeline.now < 100
            world.timeline.run(1.0)
        client.put(b"new-%d" % number, VALUE)
    assert [reply.value for reply in client.get_many(keys[1::2])] == [VALUE] * len(keys[1::2])
    assert not any(process.engine.stats()["failed_batches"] for process in world.processes.values())


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_dropped_keyspace_frees_a_disk_that_has_no_room_for_a_flush(mode):
    world = cluster("ap", ALL)
    client = world.client("n1")
    client.admin("keyspace", {"name": "large", "mode": mode})
    world.timeline.run(2)
    fill(world, client, keyspace="large")
    process = world.processes["n3"]
    process.disk.size_bytes = process.disk.used_bytes() + 5000
    process.engine._log.handle_write_error(OSError(ENOSPC, "No space left on device"))
    world.timeline.run(3)
    assert process.engine.read_only
    client.admin("drop_keyspace", {"name": "large", "generation": 0})
    world.timeline.run(30)
    assert full_nodes(world) == []
    client.put(b"new", VALUE, w=3)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_exhausted", [False, True])
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_dropped_keyspace_frees_disks_without_a_free_byte(mode, is_exhausted, restarts):
    world = cluster(mode, ALL)
    client = world.client("n1")
    for name in ("small", "large"):
        client.admin("keyspace", {"name": name, "mode": mode})
    world.timeline.run(2)
    for keyspace in ("default", "small"):
        client.put(b"kept", VALUE, keyspace=keyspace)
    fill(world, client, keyspace="large")
    for name, process in world.processes.items():
        process.disk.size_bytes = process.disk.used_bytes()
        if restarts:
            world.kill(name)
            world.start(name)
        if is_exhausted:
            process.engine._log.handle_write_error(OSError(ENOSPC, "No space left on device"))
    world.timeline.run(3)
    # A drop that frees nothing must not use up the space for the next one.
    for name in ("small", "large"):
        client.admin("drop_keyspace", {"name": name, "generation": 0})
        world.timeline.run(15)
    assert full_nodes(world) == []
    client.put(b"new", VALUE)
    assert client.get(b"kept").value == VALUE


@pytest.mark.parametrize("engine", ["lsm", "memory"])
def test_error_advises_a_drop_on_a_disk_without_a_free_byte_only_if_the_engine_has_space_for_it(engine):
    world = World(1, seed=1, partitions=4)
    world.kill("n1")
    process = world.processes["n1"]
    process.config, process.disk = replace(process.config, engine=engine), founding_disk()
    disk = process.disk
    disk.size_bytes = DISK_BYTES
    world.start("n1")
    world.settle()
    world.client().put(b"key", VALUE)
    world.timeline.run(2)
    disk.size_bytes = disk.used_bytes()
    world.timeline.run(2)
    with pytest.raises(ReadOnly) as refused:
        world.client().put(b"key", VALUE)
    assert ("drop a keyspace" in refused.value.message) == (engine == "lsm")


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_expiry_brings_writes_back(mode):
    world = cluster(mode, ALL)
    client = world.client("n1")
    fill(world, client, ttl_ms=20_000)
    world.timeline.run(30)
    assert full_nodes(world) == []
    client.put(b"new", VALUE)


@pytest.mark.parametrize("small", [ALL, ("n3",)])
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_empty_disk_refuses_a_write_that_it_could_not_flush(mode, small):
    world = cluster(mode, small, value_bytes=1 << 20)
    world.timeline.run(2)
    client, value = world.client("n1"), Random(2).randbytes(DISK_BYTES * 6 // 10)
    with pytest.raises(ClientError) if small == ALL else nullcontext():
        client.put(b"large", value)
    world.timeline.run(5)
    client.put(b"small", VALUE)
    assert not any(process.engine.stats()["maintenance_failures"] for process in world.processes.values())


def test_conditional_deletes_succeed_in_a_batch_whose_puts_are_refused():
    world = cluster("cp", ALL)
    client = world.client("n1")
    keys, replies = fill(world, client)[0][:16], {}
    connection, revisions = world.open_plain_client("n1"), [reply.rev for reply in client.get_many(keys)]
    world.timeline.run(5.0)
    for process in world.processes.values():
        process.disk.size_bytes = process.disk.used_bytes() + DISK_BYTES // 8
    world.timeline.run(1.0)
    world.pause("n1")
    for key, rev, value in zip(keys, revisions, [None, b"new"] * 8, strict=True):
        connection.ask(
            {"op": "cas", "key": key, "rev": rev, "value": value}, partial(setitem, replies, key), patience=5.0
        )
    world.timeline.run(0.05)
    world.resume("n1")
    world.timeline.run(1.0)
    assert [replies[key]["ok"] or replies[key]["error"]["code"] for key in keys] == [True, "read_only"] * 8
    assert [reply.value for reply in client.get_many(keys)] == [None, VALUE] * 8
    client.txn(delete=[keys[1]])
    assert client.get(keys[1]).value is None


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_one_full_replica_stops_no_writes_and_recovers_after_deletes(mode):
    world = cluster(mode, ["n1"])
    client, keys = world.client("n2"), [b"%d" % number for number in range(180)]
    for key in keys:
        client.put(key, VALUE)
        world.timeline.run(0.05)
    assert full_nodes(world) == ["n1"]
    for key in keys[:-20]:
        client.delete(key)
    world.timeline.run(90)
    assert full_nodes(world) == []
    digests = world.digests("default")
    assert digests["n1"] == digests["n2"]
    assert not world.processes["n1"].engine.stats()["failed_batches"]


@pytest.mark.parametrize("free_bytes", [0, 20_000])
@pytest.mark.parametrize("full", ALL)
def test_client_writes_through_another_replica_if_its_coordinator_is_full(full, free_bytes):
    world = cluster("ap", ())
    client, items = world.client(), {b"%d" % number: VALUE for number in range(20)}
    client.put_many(items, raise_on_error=True)
    disk = world.processes[full].disk
    disk.size_bytes = disk.used_bytes() + free_bytes
    world.timeline.run(2)
    assert full_nodes(world) == [full]
    assert not world.client().put(b"first", b"new").degraded
    assert not client.put(b"single", b"new").degraded
    world.timeline.run(2)
    client.put_many(dict.fromkeys(items, b"new"), raise_on_error=True)
    assert {reply.value for reply in client.get_many([b"first", b"single", *items])} == {b"new"}


def test_errors_name_the_disks_whose_reserve_another_program_has_taken():
    world = cluster("cp", ())
    client = world.client("n1")
    client.put(b"key", b"value")
    for name in ALL:
        world.kill(name)
        world.start(name)
        world.processes[name].disk.size_bytes = 0
    world.timeline.run(8)
    with pytest.raises(ClientError, match="the disk is full on n1, n2, n3"):
        world.client("n1").get(b"key")


def test_snapshot_continues_after_a_part_briefly_has_no_room():
    keyspaces = {"default": Keyspace(name="default", mode="cp", n=3, r=2, w=2)}
    world = World(3, seed=1, partitions=4, raft_groups=4, keyspaces=keyspaces)
    keys_by_group = [[] for _ in range(4)]
    for key in (b"%d" % number for number in range(600)):
        keys_by_group[world.topology.raft_group_of[world.partition_of("default", key)]].append(key)
    # One node leads both groups, so the second snapshot arrives before the old data has left the disk.
    kept, deleted = next(
        (first[:60], second[:130])
        for first, second in combinations(reversed(keys_by_group), 2)
        if world.owners("default", first[0])[0] == world.owners("default", second[0])[0]
    )
    leader, small, _ = world.owners("default", kept[0])
    world.processes[small].disk.size_bytes = DISK_BYTES
    world.settle()
    client = world.client(leader)
    for key in deleted[:90] + kept + deleted[90:]:
        client.put(key, VALUE)
        world.timeline.run(0.05)
    assert full_nodes(world) == [small]
    for key in deleted:
        client.delete(key)
    world.timeline.run(80)
    assert full_nodes(world) == []
    digests = world.digests("default")
    assert digests[small] == digests[leader]


def test_put_waits_for_stalled_followers_instead_of_reporting_a_full_disk():
    world = cluster("cp", ())
    leader, *followers = world.owners("default", b"key")
    client = world.client(leader)
    client.put(b"key", b"old")
    for name in followers:
        world.processes[name].engine._log.stall(True)
    world.timeline.run(0.5)
    assert set(full_nodes(world)) == set(followers)
    # The engines end the stall at their next poll, because they have no backlog.
    client.put(b"key", b"new")
    assert client.get(b"key").value == b"new"


def test_follower_takes_only_the_part_of_a_long_backlog_that_fits():
    world = cluster("cp", ("n3",), placement="tags")
    world.lose_power("n3")
    world.timeline.run(5)
    client = world.client("n1")
    for number in range(70):
        client.put(b"{one}%d" % number, VALUE)
    world.start("n3")
    world.timeline.run(20)
    assert world.client("n3").get(b"{one}69", stale=True).value == VALUE
    assert not world.processes["n3"].engine.stats()["failed_batches"]


@pytest.mark.parametrize("remedy", full_disk_matrix.REMEDIES)
def test_cluster_recovers_in_a_seeded_sample_of_the_matrix(remedy):
    full_disk_matrix.run(Random(remedy).choice([case for case in full_disk_matrix.CASES if case.remedy == remedy]))


def leave_share(world, name, share):
    """Let other files take a node's free space, except for this share of its reserve."""
    process = world.processes[name]
    stats = process.engine.stats()
    free_bytes = int((stats["table_bytes"] + stats["log_bytes"]) * share / (5 - share))
    process.disk.size_bytes = process.disk.used_bytes() + free_bytes
    process.engine.compact_due()


def test_followers_store_an_entry_that_was_in_flight_when_their_disks_filled():
    world = cluster("cp", ALL, placement="one")
    leader, *followers = world.owners("default", b"key")
    client = world.client(leader)
    for number in range(50):
        client.put(b"%d" % number, VALUE)
        world.timeline.run(0.1)
    world.timeline.run(10)
    for name in followers:
        leave_share(world, name, 0.4)
    client.put(b"key", b"the leader has not heard of the full disks yet")
    client.delete(b"0")
    assert full_nodes(world) == sorted(followers)


def cluster_with_an_entry_that_only_the_leader_can_store():
    keyspaces = {"default": Keyspace(name="default", mode="cp")}
    world = World(3, seed=1, partitions=4, raft_groups=1, keyspaces=keyspaces)
    world.settle()
    leader, *followers = world.owners("default", b"key")
    client = world.client(leader)
    client.admin("keyspace", {"name": "large", "mode": "cp", "value_bytes": 1 << 20})
    for name in followers:
        world.processes[name].disk.size_bytes = DISK_BYTES
    world.timeline.run(2)
    with pytest.raises(ClientError):
        client.put(b"key", Random(2).randbytes(DISK_BYTES // 3), keyspace="large")
    return world, client


def test_leader_refuses_new_data_while_its_followers_refuse_an_entry():
    world, client = cluster_with_an_entry_that_only_the_leader_can_store()
    assert not any(process.engine.reserve.is_full for process in world.processes.values())
    with pytest.raises(ReadOnly, match="the disk is full on"):
        client.put(b"key", VALUE)


def test_followers_are_reported_as_read_only_for_as_long_as_they_refuse_an_entry():
    world, _ = cluster_with_an_entry_that_only_the_leader_can_store()
    followers = [name for name, process in world.processes.items() if process.disk.size_bytes == DISK_BYTES]
    world.timeline.run(20)
    assert full_nodes(world) == followers
    assert [each.message.split()[0] for each in findings(survey_of(world)) if "read-only" in each.message] == followers
    assert sorted(name for _, name, event, _ in world.trace.events if event == "read_only") == followers
    world.kill(*{*ALL} - {*followers})
    world.timeline.run(8)
    assert not any(world.processes[name].engine.stats()["read_only"] for name in followers)


def test_drop_lets_the_followers_store_an_entry_that_they_have_refused():
    world, client = cluster_with_an_entry_that_only_the_leader_can_store()
    client.admin("drop_keyspace", {"name": "large", "generation": 0})
    world.timeline.run(5)
    client.put(b"key", VALUE)
    assert client.get(b"key").value == VALUE


def test_follower_keeps_its_data_while_the_snapshot_would_not_fit():
    world = cluster("cp", ["n3"], placement="one")
    client, process = world.client("n1"), world.processes["n3"]
    for number in range(180):
        client.put(b"%d" % number, VALUE)
        world.timeline.run(0.05)
    world.timeline.run(25)
    for _ in range(30):
        world.timeline.run(1)
        assert process.disk.used_bytes() > DISK_BYTES // 2
    assert process.engine.reserve.shortfall_bytes > 400_000
    restart(world, "n3")
    assert "disk has no room" in process.node.unready_reasons()["catching_up"]

    process.disk.size_bytes *= 3
    world.timeline.run(20, until=process.node.is_ready)
    world.timeline.run(2)
    digests = world.digests("default")
    assert (digests["n3"], process.engine.reserve.shortfall_bytes) == (digests["n1"], 0)


def test_full_source_that_restarts_during_a_takeover_receives_nothing_and_leaves():
    world = World(4, seed=1, partitions=4)
    process, client = world.processes["n1"], world.client("n2")
    process.disk.size_bytes = DISK_BYTES
    world.settle()
    keys = [b"%d" % number for number in range(80)]
    for key in keys:
        client.put(key, VALUE)
        world.timeline.run(0.1)
    world.timeline.run(5)
    leave_share(world, "n1", 0.3)
    world.change_members("admin.leave", {"name": "n1"})
    world.timeline.run(20, until=lambda: bool(world.topology.state.moves))
    # The source loses its lists of changed keys, and the targets receive writes that it cannot store.
    world.kill("n1")
    world.timeline.run(1)
    client.put_many({key + b"+": VALUE for key in keys}, raise_on_error=True)
    world.start("n1")
    world.timeline.run(40, until=lambda: "n1" not in world.members())
    assert "n1" not in world.members()
    assert {reply.value for reply in client.get_many([*keys, *(key + b"+" for key in keys)])} == {VALUE}


def test_full_replica_acknowledges_the_records_that_it_already_has():
    world = cluster("ap", ALL)
    keys, _ = fill(world, world.client("n1"))
    leave_share(world, "n2", 0.4)
    head = world.processes["n1"].node.keyspaces["default"].engine_head(world.partition_of("default", keys[0]))
    replica, engine = world.processes["n2"].node.modes["ap"]._replica, world.processes["n2"].engine
    key, record, lsn = head + keys[0], engine.get(head + keys[0]), engine.applied_lsn
    assert replica.merge_in([key], [record], write_payload([key], [record]), NO_DIGEST, Effects()) == (lsn, {})
    with pytest.raises(ReadOnly):
        replica.merge_in([key + b"new"], [record], write_payload([key + b"new"], [record]), NO_DIGEST, Effects())


def test_leader_refuses_new_data_that_only_a_learner_could_store(monkeypatch):
    world = cluster("cp", ["n2"])
    client = world.client("n1")
    for number in range(600):
        client.put(b"%d" % number, VALUE)
        world.timeline.run(0.02)
    assert full_nodes(world) == ["n2"]
    monkeypatch.setattr("kvbus.consensus.leader.Progress.is_promoted", lambda *_: False)
    restart(world, "n3", MemoryDisk(), run_seconds=8.0)
    with pytest.raises(ReadOnly, match="the disk is full on n2"):
        client.put(b"new", VALUE)
