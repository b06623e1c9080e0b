"""Placements, ordered scans and transactions together with backups, relayed watches and background fsyncs."""

from dataclasses import replace

import pytest

from kvbus import BadRequest, TxnConflict
from kvbus.backup.manifest import Manifest
from kvbus.backup.survey import survey_members
from kvbus.backup.targets import Target, check_targets, prepare_targets
from kvbus.core.keyspace import Keyspace
from kvbus_modes.cp.export import PAUSE_SECONDS
from kvbus_modes.cp.raft import group_store
from kvbus_storage.lsm.engine import LsmEngine
from tests.sim.support import disk_faults
from tests.sim.support.backups import NOW_MS, back_up, perform
from tests.sim.support.node_requests import ask
from tests.sim.support.transaction_cluster import cluster, leader
from tests.sim.support.watchers import read, start
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


BASE = 1 << 50


@pytest.fixture(scope="module")
def world():
    return cluster()


def test_transactions_use_the_revisions_that_clients_see():
    world = cluster({"default": Keyspace(name="default", mode="cp", placement="tags")})
    client = world.client()
    old = client.put("{a}x", "1").rev
    ask(world, "n1", "admin.keyspace", name="default", rev_base=BASE)
    world.timeline.run(3)
    with pytest.raises(TxnConflict) as raised:
        client.txn(expect={"{a}x": old}, put={"{a}x": "stale"})
    assert raised.value.current[b"{a}x"].rev == old + BASE
    request = {"expect": {"{a}x": old + BASE, "{a}y": 0}, "put": {"{a}y": "2"}, "get": ["{a}x"], "id": "once"}
    reply = client.txn(**request)
    assert reply.reads[0].rev == old + BASE
    assert reply.rev == client.get("{a}y").rev == client.txn(**request).rev > BASE


def test_the_pause_of_a_backup_holds_transactions(world):
    name, replies = leader(world), []
    connection = world.open_plain_client(name)
    world.timeline.run(0.5)
    pauses = []
    connection.ask({"op": "admin.pause"}, pauses.append, patience=6)
    world.timeline.run(1, until=lambda: bool(pauses))
    assert pauses[0]["ok"]
    connection.ask({"op": "txn", "delete": [b"{held}"]}, replies.append, patience=6)
    world.timeline.run(PAUSE_SECONDS / 2)
    assert not replies
    world.timeline.run(PAUSE_SECONDS)
    assert [each["ok"] for each in replies] == [True]


def test_a_restore_keeps_the_placement_and_gets_no_receipts(world):
    world.client().txn(put={"{t}a": "1", "{t}b": "2"}, id="once")
    entries, rows = back_up(world)
    assert rows["default"] == [(b"{t}a", b"1", 0), (b"{t}b", b"2", 0)]
    manifest = Manifest(cluster="c", taken_at_ms=NOW_MS, is_point_in_time=True, keyspaces=entries)
    backups = Manifest.decode(manifest.encode()).keyspaces
    found = perform(world, survey_members())
    for name, source in (("keys", "default"), ("default", "one")):
        with pytest.raises(BadRequest, match=f"keyspace {name} has placement"):
            check_targets([Target(name, source, backups[source])], found)
    # A switch of modes would not help, so the error must not advise one.
    with pytest.raises(BadRequest, match="keyspace keys has placement"):
        check_targets([Target("keys", "default", replace(backups["default"], mode="ap"))], found)
    check_targets([Target("one", "default", backups["default"]), Target("default", "keys", backups["keys"])], found)
    targets = [Target("copy", "default", backups["default"])]
    assert perform(world, prepare_targets(targets, found, NOW_MS, NOW_MS)).keyspaces["copy"]["placement"] == "tags"
    world.timeline.run(3)
    assert world.client(keyspace="copy").txn(put={"{t}a": "1", "{t}b": "2"}).rev > backups["default"].max_rev


def test_a_dropped_keyspace_can_return_with_another_placement():
    world = cluster({"default": Keyspace(name="default"), "old": Keyspace(name="old", placement="tags")})
    world.client(keyspace="old").put("{a}x", "1")
    for op, fields in (("admin.drop_keyspace", {}), ("admin.keyspace", {"placement": "one"})):
        assert ask(world, "n1", op, name="old", **fields)["ok"]
        world.timeline.run(3)
    world.client(keyspace="old").put_many({"a": "1", "b": "2"}, raise_on_error=True)
    world.kill("n2")
    world.start("n2")
    world.settle()
    assert [each.key for each in world.client("n2", keyspace="old").scan(reverse=True)] == [b"b", b"a"]


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_a_relayed_watch_uses_the_placement(mode):
    keyspaces = {"default": Keyspace(name="default", mode=mode, placement="tags")}
    world = settled_world(5, seed=1, partitions=8, keyspaces=keyspaces, run_seconds=5)
    client, shell = world.client(), world.open_shell("n1")
    keys = [b"{%d}k" % number for number in range(30)]
    client.put_many(dict.fromkeys(keys, b"v"), raise_on_error=True)
    watch = start(shell)
    world.timeline.run(3)
    assert dict(read(watch)) == dict.fromkeys(keys, b"v")
    assert any(feed.is_relayed for running in shell.machine.watches.running for feed in running.feeds)
    client.delete_many(keys, raise_on_error=True)
    world.timeline.run(3)
    assert dict(read(watch)) == dict.fromkeys(keys)


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_ordered_scans_and_transactions_show_no_unsynced_record(mode):
    world = cluster({"default": Keyspace(name="default", mode=mode, placement="one")})
    disk_faults.stall(world, *world.names)
    write = {"op": "txn", "put": [[b"k", b"1"]]} if mode == "cp" else {"op": "put", "key": b"k", "value": b"1"}
    written = disk_faults.ask(world, "n1", **write)
    reads = [{"op": "scan", "start": b"a", "reverse": reverse} for reverse in (False, True)]
    reads += [{"op": "txn", "get": [b"k"]}] * (mode == "cp")
    replies = [disk_faults.ask(world, name, **each) for name in world.names for each in reads]
    assert not any(reply["ok"] for reply in written)
    assert not any(reply.get("keys") or any(reply.get("values", ())) for each in replies for reply in each)
    disk_faults.recover(world, *world.names)
    world.timeline.run(1)
    for each in (written, *replies):
        assert [reply["ok"] for reply in each] == [True], each


def test_dropping_a_large_partition_asks_for_blocking_commits(monkeypatch):
    world, requests = cluster({"default": Keyspace(name="default", mode="cp", placement="one")}), []
    world.client().put_many({"a": "1", "b": "2"}, raise_on_error=True)
    monkeypatch.setattr(group_store, "SLICE_KEYS", 1)
    monkeypatch.setattr(LsmEngine, "request_blocking_commits", lambda _: requests.append(True))
    disk_faults.stall(world, "n1")
    disk_faults.ask(world, "n1", op="put", key=b"c", value=b"3")
    process = world.processes["n1"]
    assert not process.node.modes["cp"]._replicas.store.drop(0)
    assert requests
