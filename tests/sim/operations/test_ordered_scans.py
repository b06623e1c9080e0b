"""Scans, watches and large partitions in keyspaces with the placements ``tags`` and ``one``."""

from dataclasses import replace
from itertools import product

import pytest

from kvbus.client.machine.state_machine import ClientMachine
from kvbus.core.keyspace import AFTER_KEYS, Keyspace
from kvbus.core.topology.features import FEATURES
from kvbus.errors import BadRequest, ConfigError
from kvbus.torture.workloads.watcher import Watcher
from kvbus.transfer.dump_info import Dumps, with_dump_info
from kvbus.transfer.records import Record
from kvbus_modes.cp.raft import group_store
from kvbus_modes.cp.requests import engine_reads
from kvbus_storage.lsm.engine import LsmEngine
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


MODES = pytest.mark.parametrize("mode", ["ap", "cp"])
ORDERS = [b"{anna}/order/%03d" % number for number in range(40)]
OTHERS = [b"{anna}/cart", b"{anna}/profile", b"{andy}/order/001", b"{bob}/order/001", b"plain"]


def cluster(mode, placement, nodes=3):
    keyspaces = {"default": Keyspace(name="default", mode=mode, placement=placement), "plain": Keyspace(name="plain")}
    return settled_world(nodes, seed=1, partitions=8, keyspaces=keyspaces, run_seconds=5)


def keys_of(entries):
    return [entry.key for entry in entries]


def stored(world, name):
    head = Keyspace(name="default").engine_head(world.partition_of("default", b""))
    return [key[len(head) :] for key, _ in world.processes[name].engine.scan(head, head + AFTER_KEYS)]


@MODES
@pytest.mark.parametrize("placement", ["tags", "one"])
def test_ranges_are_sorted_in_both_directions(mode, placement):
    world = cluster(mode, placement, 4)
    client = world.client()
    client.put_many({key: key for key in ORDERS + OTHERS})
    for key in ORDERS[20:35]:
        client.delete(key)
    live = ORDERS[:20] + ORDERS[35:]
    bounds = [(None, None), (ORDERS[3], ORDERS[37]), (b"a", b"~"), (ORDERS[9], ORDERS[2]), (None, b"")]
    for at, ((start, end), reverse, limit, page) in enumerate(product(bounds, (False, True), (None, 7), (None, 3))):
        expected = [key for key in live if key >= (start or b"") and (end is None or key < end)]
        found = world.client(world.names[at % 4]).scan(
            "{anna}/order/", start=start, end=end, reverse=reverse, limit=limit, page_keys=page, with_values=True
        )
        assert [(each.key, each.value) for each in found] == [
            (key, key) for key in expected[:: -1 if reverse else 1][:limit]
        ]
    assert keys_of(client.scan(start=ORDERS[1], end=ORDERS[4])) == ORDERS[1:4]
    assert sorted(keys_of(client.scan("{an"))) == sorted(live + OTHERS[:3])
    assert len(keys_of(client.scan(limit=4))) == 4


def test_invalid_ranges_name_the_remedy():
    world = cluster("cp", "tags")
    client = world.client()
    with pytest.raises(BadRequest, match=r"complete \{tag\}"):
        next(client.scan("{an", reverse=True))
    with pytest.raises(BadRequest, match="--placement tags"):
        next(client.scan("{anna}", start="a", keyspace="plain"))
    with pytest.raises(ValueError, match="limit"):
        client.scan(limit=0)
    assert "another scan" in refusal(ask(world, "n1", "scan", prefix=b"{a}", cursor=b"\xff\xffk"))[1]
    assert refusal(ask(world, "n1", "scan", prefix=b"{a}", start="text")) == ("bad_request", "start must be bytes")


def test_a_reverse_scan_merges_replicas_that_have_diverged():
    world = cluster("ap", "one")
    client = world.client()
    client.put_many(dict.fromkeys(ORDERS, b"v"), w=3)
    client.delete(ORDERS[38], w=3)
    head = Keyspace(name="default").engine_head(world.partition_of("default", b""))
    for name, lost in (("n1", ORDERS[::2]), ("n2", ORDERS[10:]), ("n3", ORDERS[1::2])):
        world.processes[name].engine.purge([head + key for key in lost])
        world.processes[name].engine.commit()
    found = client.scan(reverse=True, page_keys=4, r=3)
    assert keys_of(found) == [ORDERS[39], *ORDERS[37::-1]]


@pytest.mark.parametrize("stale", [False, True])
@pytest.mark.parametrize("reverse", [False, True])
def test_cp_pages_skip_expired_keys_and_receipts(monkeypatch, reverse, stale):
    monkeypatch.setattr(engine_reads, "MAX_EXPIRED_KEYS", 3)
    monkeypatch.setattr("kvbus_modes.cp.raft.expiry.ExpiryCollector.poll", lambda *given: (0, []))
    world = cluster("cp", "one")
    client = world.client()
    client.put_many(dict.fromkeys(ORDERS[1:-1], b"v"), ttl_ms=100)
    client.put(ORDERS[0], b"v", ttl_ms=60_000)
    assert ask(world, "n1", "incr", key=ORDERS[-1], once=b"request")["ok"]
    world.timeline.run(2)
    found = client.scan(reverse=reverse, stale=stale, with_values=True, with_ttl=True)
    expected = [(ORDERS[0], True), (ORDERS[-1], False)]
    assert [(each.key, each.ttl_ms is not None) for each in found] == expected[:: -1 if reverse else 1]


@MODES
def test_a_watch_must_state_the_placement_and_sees_deletes_after_a_failover(mode):
    world = cluster(mode, "tags", 5)
    code, message = refusal(ask(world, "n1", "watch"))
    assert (code, message.endswith("must state in the field placement")) == ("unsupported", True)
    assert refusal(ask(world, "n1", "watch", placement="one"))[0] == "stale_epoch"
    watcher, client = Watcher(world, mode), world.client()
    client.put_many(dict.fromkeys(ORDERS + OTHERS, b"v"))
    world.timeline.run(3)
    partition = world.partition_of("default", ORDERS[0])
    name = next(source.member.name for source in watcher._followed if partition in source.partitions)
    world.kill(name)
    world.timeline.run(5)
    client = world.client(next(other for other in world.owners("default", ORDERS[0]) if other != name))
    for key in ORDERS:
        client.delete(key)
    world.timeline.run(20)
    assert watcher.verdict().ok


def test_explain_reports_the_partition_of_the_tag():
    world = cluster("ap", "tags")
    found = {ask(world, "n1", "get", key=key, explain=True)["explain"]["partition"] for key in ORDERS[:4]}
    assert found == {world.partition_of("default", b"anna")}


def test_a_dump_records_the_placement():
    reported = {"shop": {"mode": "cp", "placement": "tags"}}
    ((record,),) = with_dump_info([[Record._make([None] * len(Record._fields))]], reported)
    dumps = Dumps()
    dumps.add(record.info, True)
    assert dumps.advice("shop") == "add it (kvbus keyspace add shop --mode cp --placement tags)"
    assert "which has placement keys" in next(dumps.notices({"shop": {"mode": "cp"}}, "default"))


def test_the_configured_placement_is_agreed_and_cannot_change_under_data():
    world = cluster("ap", "tags")
    world.client().put(b"k", b"v")
    joining = {"name": "n4", "client": "c", "peer": "p", "gossip": "g", "voter": "v", "features": [*FEATURES]}
    reply = ask(world, "n1", "admin.join", **joining, keyspaces={"default": "ap", "plain": "ap"})
    assert 'mode = "ap", placement = "tags" on the members' in refusal(reply)[1]
    world.kill("n1")
    process = world.processes["n1"]
    before = process.config
    process.config = replace(before, keyspaces={**before.keyspaces, "default": Keyspace(name="default")})
    assert process.config.settings_fingerprint() != before.settings_fingerprint()
    with pytest.raises(ConfigError, match="restore placement = 'tags'"):
        world.start("n1")


@pytest.fixture
def purges(monkeypatch):
    """Return the number of keys in each purge."""
    counts, purge = [], LsmEngine.purge
    monkeypatch.setattr(LsmEngine, "purge", lambda engine, keys: (counts.append(len(keys)), purge(engine, keys))[1])
    return counts


def test_a_snapshot_replaces_a_large_partition_without_listing_it(monkeypatch, purges):
    limit_logs(monkeypatch, 10_000)
    monkeypatch.setattr(group_store, "SLICE_KEYS", 10)
    world = cluster("cp", "one")
    world.client().put_many(dict.fromkeys(ORDERS + OTHERS, b"v"))
    world.timeline.run(3)
    world.kill("n1")
    world.timeline.run(5)
    client = world.client("n2")
    client.delete(OTHERS[0])
    for key in ORDERS:
        client.put(key, b"v" * 2000)
    world.timeline.run(3)
    world.start("n1")
    world.timeline.run(15)
    assert stored(world, "n1") == sorted(ORDERS + OTHERS[1:])
    assert max(purges) == 1


@MODES
def test_a_single_partition_moves_and_is_dropped_in_bounded_steps(mode, purges):
    world = cluster(mode, "one", 4)
    keys = [b"%05d" % number for number in range(3000)]
    world.client().put_many(dict.fromkeys(keys, b"v"))
    before = world.owners("default", b"")
    world.change_members("admin.leave", {"name": before[0]})
    world.timeline.run(120, until=lambda: before[0] not in world.members())
    (target,) = set(world.owners("default", b"")) - set(before)
    world.timeline.run(3)
    assert stored(world, target) == keys
    assert keys_of(world.client(target).scan(reverse=True, limit=10)) == keys[:-11:-1]
    head = Keyspace(name="default").engine_head(world.partition_of("default", b""))
    assert ask(world, target, "admin.drop_keyspace", name="default")["ok"]
    world.timeline.run(3)
    assert not list(world.processes[target].engine.scan(head, head + AFTER_KEYS))
    assert max(purges, default=0) <= 1024


@MODES
@pytest.mark.parametrize("placement", ["tags", "one"])
def test_a_client_sends_an_ordered_scan_to_an_owner(monkeypatch, mode, placement):
    world = cluster(mode, placement, 7)
    client, receivers = world.client(), {}
    client.put_many({b"{%d}" % tag: b"v" for tag in range(12)})
    world.timeline.run(1)
    monkeypatch.setattr(ClientMachine, "on_send", lambda sent, _, name: receivers.update({sent[0].kind: name}))
    for tag in range(12):
        assert keys_of(client.scan(b"{%d}" % tag)) == [b"{%d}" % tag]
        assert receivers.pop("scan") in world.owners("default", b"{%d}" % tag)
