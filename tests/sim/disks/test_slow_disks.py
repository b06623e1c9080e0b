"""Requests do not wait for unrelated fsyncs, and no reply depends on data that a power failure could undo."""

from functools import partial
from random import Random

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.ports.engine import EngineSettings
from kvbus.ports.mode import Limits
from kvbus_modes.ap.mode import ApMode
from tests.sim.support.disk_faults import CONNECT_SECONDS, ask, recover, stall
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


MODES = pytest.mark.parametrize("mode", ["ap", "cp"])


def started(mode, nodes=3, **options):
    quorum = min(2, nodes)
    keyspace = Keyspace(name="default", mode=mode, n=nodes, r=quorum, w=quorum)
    world = settled_world(nodes, seed=1, partitions=4, keyspaces={"default": keyspace}, **options)
    world.client().put(b"other", b"0")
    world.timeline.run(3)
    return world


def load(world, seconds):
    """Send 100 requests per second through all nodes, and return the latencies of the gets and of the puts."""
    rng, clients = Random(1), [world.open_plain_client(name) for name in world.names]
    latencies, replies = {"get": [], "put": []}, []

    def done(op, begun, reply):
        replies.append(reply)
        latencies[op].append(world.timeline.now - begun)

    world.timeline.run(CONNECT_SECONDS)
    count = int(100 * seconds)
    for number in range(count):
        request = {"op": "get", "key": b"%d" % number}
        if rng.random() < 0.3:
            request |= {"op": "put", "value": b"v"}
        rng.choice(clients).ask(request, partial(done, request["op"], world.timeline.now), patience=10)
        world.timeline.run(0.01)
    world.timeline.run(1)
    assert [bool(reply and reply["ok"]) for reply in replies] == [True] * count
    return latencies["get"], latencies["put"]


@MODES
def test_gets_do_not_wait_for_slow_disks_even_during_flushes(mode):
    world = started(mode, storage=EngineSettings(flush_age_s=1.0))
    flushes = [process.engine.stats()["flushes"] for process in world.processes.values()]
    for process in world.processes.values():
        process.set_sync_seconds((0.05, 0.05))
    gets, puts = load(world, 4)
    assert max(gets) < 0.01
    assert min(puts) >= 0.05
    for before, process in zip(flushes, world.processes.values(), strict=True):
        assert process.engine.stats()["flushes"] > before
        assert process.syncer.blocking_waits == 0


@MODES
@pytest.mark.parametrize("name", ["n1", "n2", "n3"])
def test_one_stalled_disk_delays_no_request_and_causes_no_election(mode, name):
    world = started(mode)
    world.timeline.run(10)
    elections = [process.node.stats().get("cp_leader_changes_total") for process in world.processes.values()]
    stall(world, name)
    gets, puts = load(world, 3)
    assert max(gets + puts) < 0.05
    assert elections == [process.node.stats().get("cp_leader_changes_total") for process in world.processes.values()]


@MODES
def test_a_write_is_read_through_the_node_whose_disk_has_stalled(mode):
    world = started(mode)
    stall(world, "n1")
    assert ask(world, "n1", op="put", key=b"k", value=b"1")[0]["ok"]
    assert ask(world, "n1", op="get", key=b"k")[0]["values"] == [b"1"]


@MODES
def test_a_put_is_neither_acknowledged_nor_shown_before_it_is_durable(mode):
    world = started(mode)
    stall(world, *world.names)
    put = ask(world, "n1", op="put", key=b"k", value=b"1")
    gets = [ask(world, name, op="get", key=b"k") for name in world.names]
    assert not put
    assert not any(reply["values"] for replies in gets for reply in replies)
    assert ask(world, "n1", op="get", key=b"other")[0]["values"] == [b"0"]
    recover(world, *world.names)
    world.timeline.run(0.1)
    assert put[0]["ok"]
    assert all(replies and replies[0]["ok"] for replies in gets), gets


@pytest.mark.parametrize("working", ["n1", "n2", "n3"])
def test_a_cp_write_needs_two_disks(working):
    world = started("cp")
    stall(world, *(name for name in world.names if name != working))
    assert not ask(world, working, 0.5, op="put", key=b"k", value=b"1")
    for name in world.names:
        assert ask(world, name, op="get", key=b"k", stale=True)[0]["values"] == []


def test_a_scan_waits_only_for_unsynced_keys_with_its_prefix():
    world = started("ap")
    stall(world, *world.names)
    ask(world, "n1", op="put", key=b"k", value=b"1")
    assert ask(world, "n1", op="scan", prefix=b"o")[0]["ok"]
    waiting = ask(world, "n1", op="scan", prefix=b"k")
    assert not waiting
    recover(world, *world.names)
    world.timeline.run(0.1)
    assert waiting[0]["ok"]


def test_a_get_does_not_bypass_a_newer_version_that_only_its_own_node_has():
    world = started("ap", repair_seconds=600)
    stall(world, "n1")
    world.partition("n1")
    world.timeline.run(5)
    ask(world, "n1", op="put", key=b"other", value=b"1")
    # Without its hints, n1 remains the only node with the new version after the network has healed.
    for peer in (1, 2):
        world.processes["n1"].node.modes["ap"]._hints.pop(peer)
    world.processes["n1"].node.modes["ap"]._anti_entropy.exchange = lambda *_, **__: None
    world.heal()
    world.timeline.run(30, until=world.is_linked)
    get = ask(world, "n1", 0.2, op="get", key=b"other")
    assert not get
    recover(world, "n1")
    world.timeline.run(0.1)
    assert get[0]["values"] == [b"1"]


def test_a_peer_that_answers_reads_but_acknowledges_no_write_is_silent_until_its_disk_recovers():
    world = started("ap")
    process = world.processes["n1"]
    stall(world, "n3")
    load(world, 2)
    assert process.node.links.states(process.clock.monotonic())[2] == "silent"
    recover(world, "n3")
    world.timeline.run(0.1)
    assert process.node.links.states(process.clock.monotonic())[2] == "up"


def test_reads_keep_their_quorum_while_all_disks_have_stalled():
    world = started("ap")
    stall(world, *world.names)
    ask(world, "n1", 1.0, op="put", key=b"k", value=b"1")
    (reply,) = ask(world, "n1", op="get", key=b"other")
    assert reply["values"] == [b"0"]
    assert not reply.get("degraded")


def test_a_tombstone_is_not_collected_while_a_replica_has_not_synced_it():
    world = started("ap", tombstone_grace_seconds=1.0)
    stall(world, "n3")
    world.client("n1").delete(b"other")
    world.timeline.run(15)
    assert not any(process.metrics.collected_keys_total for process in world.processes.values())
    recover(world, "n3")
    world.timeline.run(15)
    assert all(process.metrics.collected_keys_total for process in world.processes.values())


@pytest.mark.parametrize("name", ["n1", "n3"])
def test_replicas_are_not_declared_equal_while_one_has_unsynced_records(name):
    world = started("ap")
    stall(world, name)
    world.client("n2").put(b"k", b"1")
    world.partition("n1")
    world.timeline.run(5)
    world.heal()
    world.timeline.run(10)
    replica = world.processes["n1"].node.modes["ap"]._replica
    assert replica.unreconciled_peers >> 2 & 1
    recover(world, name)
    world.timeline.run(5)
    assert not replica.unreconciled_peers


def test_a_mode_that_does_not_opt_in_is_never_stepped_during_a_commit(monkeypatch):
    monkeypatch.setattr(ApMode, "steps_during_commits", False)
    world = started("ap", nodes=1)
    stall(world, "n1")
    put = ask(world, "n1", op="put", key=b"k", value=b"1")
    get = ask(world, "n1", op="get", key=b"other")
    assert not get
    recover(world, "n1")
    world.timeline.run(0.1)
    assert put[0]["ok"]
    assert get[0]["ok"]


def test_a_node_stops_taking_input_when_too_much_data_waits_for_its_disk():
    world = started("ap", nodes=1, limits=Limits(value_bytes=100_000))
    stall(world, "n1")
    puts = [ask(world, "n1", op="put", key=b"%d" % number, value=bytes(100_000)) for number in range(12)]
    assert world.processes["n1"].engine.stats()["queued_batches"] < 8
    recover(world, "n1")
    world.timeline.run(1)
    assert all(replies and replies[0]["ok"] for replies in puts), puts


def test_a_backup_does_not_export_ap_records_before_they_are_durable():
    world = started("ap", nodes=1)
    stall(world, "n1")
    ask(world, "n1", op="put", key=b"k", value=b"1")
    request = {"op": "admin.pin", "pin": b"p", "partitions": [0, 1, 2, 3]}
    assert ask(world, "n1", 1.1, **request)[0].get("pending")
    assert not ask(world, "n1", op="admin.export", pin=b"p", partition=0)[0]["ok"]
    recover(world, "n1")
    assert ask(world, "n1", **request)[0]["partitions"] == [0, 1, 2, 3]


@pytest.mark.parametrize("is_slow_first", [True, False])
def test_an_election_ends_if_it_needs_a_vote_whose_fsync_outlasts_the_election_timeout(is_slow_first):
    world = started("cp")
    leader, *followers = world.owners("default", b"k")
    slow, healthy = followers if is_slow_first else reversed(followers)
    world.processes[slow].set_sync_seconds((3.0, 3.0))
    world.kill(leader)
    world.timeline.run(40)
    assert world.client(healthy, deadline_ms=15_000).put(b"k", b"1").rev


def test_blocked_coordinator_does_not_mistake_its_peers_for_silent(monkeypatch):
    monkeypatch.setattr(ApMode, "steps_during_commits", False)
    world = started("ap")
    world.processes["n1"].set_sync_seconds((0.8, 0.8))
    client = world.client("n1")
    assert [client.put(b"%d" % number, b"v").degraded for number in range(3)] == [False] * 3
