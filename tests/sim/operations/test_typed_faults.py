"""Typed keyspaces under network partitions, fallbacks and tombstone collection, and the rules for creating them."""

from dataclasses import replace
from itertools import accumulate

import pytest

from kvbus import NoQuorum, RequestTimeout, TooLarge, TypedValue
from kvbus.core.keyspace import Keyspace
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.network import BadLine
from kvbus.sim.process import Process
from kvbus_modes.ap import frames
from kvbus_modes.ap.repair import anti_entropy_frames
from kvbus_modes.ap.versions.record import decode_record
from tests.sim.support.node_requests import ask, refusal
from tests.sim.support.restarts import restart, start_with
from tests.sim.support.tombstones import GRACE_SECONDS, stored
from tests.sim.support.worlds import settled_world

KEYSPACES = {"default": Keyspace(name="default", typed=True)}


def started(nodes=3, **options):
    return settled_world(nodes, seed=1, partitions=4, keyspaces=KEYSPACES, **options)


def split(world):
    world.partition("n1 | n2,n3")
    world.timeline.run(1)
    return world.client("n1"), world.client("n2")


def heal(world):
    world.heal()
    world.settle()
    world.timeline.run(5)


def test_both_sides_of_a_network_partition_merge():
    world = started()
    client = world.client()
    client.incr("deleted", 100, w=3)
    client.add("cart", "beer", "crisps", w=3)
    left, right = split(world)
    for side, name in ((left, b"l"), (right, b"r")):
        side.incr("views", 5)
        side.put("number", "10")
        side.set_fields("user", {"city": name, name: "1"})
        side.add("full", *[b"%b%015d" % (name, number) for number in range(320)])
    left.delete("deleted")
    right.incr("deleted")
    assert left.remove("cart", "beer", "crisps").degraded
    right.add("cart", "beer")
    left.incr("mixed")
    right.add("mixed", "x")
    heal(world)
    assert [client.get(key).value for key in ("views", "number", "deleted")] == [b"10", b"10", b"1"]
    assert client.members("cart") == {b"beer"}
    assert client.fields("user") == {b"city": b"r", b"l": b"1", b"r": b"1"}
    assert client.get("mixed", any_type=True).typed_value == TypedValue(b"1", frozenset([b"x"]))
    assert len(client.members("full")) == 640
    with pytest.raises(TooLarge):
        client.add("full", "x")
    assert client.remove("full", b"l%015d" % 0).removed == 1
    merged = client.get("full", any_type=True).typed_value
    client.put("copy", merged)
    assert len(client.members("copy")) == 639


def test_stale_coordinator_also_removes_what_it_has_missed(monkeypatch):
    world = started(repair_seconds=3600)
    receive_frames = Process.receive_frames

    def drop_writes(process, peer, sent):
        is_stale = process is world.processes["n1"]
        receive_frames(process, peer, [frame for frame in sent if not (is_stale and frame[0] == frames.WRITE)])

    monkeypatch.setattr(Process, "receive_frames", drop_writes)
    fresh, stale = world.client("n2"), world.client("n1")
    fresh.add("set", "a", "b")
    fresh.set_fields("map", {"f": "old", "g": "old"})
    for key in ("deleted", "replaced", "touched"):
        fresh.incr(key, 7)
    assert stale.remove("set", "a").removed == 1
    assert stale.set_fields("map", {"f": "new", "g": None})[:2] == (0, 1)
    stale.delete("deleted")
    stale.put("replaced", "1")
    assert stale.touch("touched", 60_000)
    assert (fresh.members("set"), fresh.fields("map")) == ({b"b"}, {b"f": b"new"})
    assert [fresh.get(key).value for key in ("deleted", "replaced", "touched")] == [None, b"1", b"7"]
    assert fresh.get("touched", with_ttl=True).ttl_ms is not None


def test_coordinator_with_an_outdated_record_also_removes_what_it_has_missed(monkeypatch):
    world, receive_frames = started(repair_seconds=3600), Process.receive_frames
    fresh, stale = world.client("n2"), world.client("n1")
    fresh.add("set", "old", w=3)

    def drop_writes(process, peer, sent):
        is_stale = process is world.processes["n1"]
        receive_frames(process, peer, [frame for frame in sent if not (is_stale and frame[0] == frames.WRITE)])

    monkeypatch.setattr(Process, "receive_frames", drop_writes)
    fresh.add("set", "missed")
    assert stale.remove("set", "missed").removed == 1
    assert fresh.members("set", cl="all") == {b"old"}


def test_put_replaces_what_its_coordinator_has_missed_although_a_removal_races_with_it():
    world, replies = started(), []
    putter, remover, other = world.open_plain_client("n1"), world.open_plain_client("n1"), world.client("n2")
    world.timeline.run(3)
    world.rule([("n2", "n1")], BadLine(delay=0.05))
    world.rule([("n3", "n1")], BadLine(delay=0.01))
    assert not other.add("tags", "old").degraded
    putter.ask({"op": "put", "key": b"tags", "value": {"members": [b"new"]}}, replies.append, patience=5)
    world.timeline.run(0.005)
    remover.ask({"op": "update", "key": b"tags", "remove": [b"new"]}, replies.append, patience=5)
    world.timeline.run(1)
    assert [reply["ok"] and not reply.get("degraded") for reply in replies] == [True, True]
    assert other.members("tags", cl="all") <= {b"new"}


@pytest.mark.parametrize(
    ("method", "argument", "round_trips"),
    [("add", "a", 1), ("incr", 1, 1), ("put", "v", 2), ("remove", "a", 2), ("set_fields", {"f": "v"}, 2)],
)
def test_only_writes_that_remove_something_take_two_round_trips(method, argument, round_trips):
    world = started()
    client = world.client("n1")
    client.get("key")
    world.rule([("n2", "n1"), ("n3", "n1")], BadLine(delay=0.02))
    began = world.timeline.now
    getattr(client, method)("key", argument)
    assert (world.timeline.now - began) // 0.02 == round_trips


@pytest.mark.parametrize("stale", ["n1", "n2"])
def test_removal_reaches_the_degraded_write_of_a_member_that_has_just_reconnected(monkeypatch, stale):
    world = started(repair_seconds=3600)
    world.partition("n3")
    world.timeline.run(3)
    assert world.client("n3").add("cart", "beer").degraded
    client, receive_frames = world.client(stale), Process.receive_frames

    def drop_repairs(process, peer, sent):
        is_repair = {frames.WRITE, anti_entropy_frames.ROOTS}.__contains__
        receive_frames(process, peer, [frame for frame in sent if not (peer == 2 and is_repair(frame[0]))])

    monkeypatch.setattr(Process, "receive_frames", drop_repairs)
    world.heal()
    world.timeline.run(5, until=lambda: world.processes[stale].node.links.reachable() == 0b111)
    world.rule([("n3", stale)], BadLine(delay=0.02))
    assert client.remove("cart", "beer").removed == 1


def test_best_effort_put_goes_ahead_as_degraded_if_its_read_gets_no_response(monkeypatch):
    world, receive_frames = started(), Process.receive_frames
    client = world.client("n1")
    client.get("key")
    monkeypatch.setattr(
        Process,
        "receive_frames",
        lambda process, peer, sent: receive_frames(process, peer, [each for each in sent if each[0] != frames.READ]),
    )
    assert client.put("key", "v", deadline_ms=300).degraded
    with pytest.raises(RequestTimeout):
        client.put("key", "strict", cl="quorum", deadline_ms=300)


def test_read_and_write_of_a_put_share_one_deadline():
    world = started()
    client = world.client("n1")
    client.get("key")
    world.rule([("n2", "n1"), ("n3", "n1")], BadLine(delay=0.2))
    with pytest.raises(RequestTimeout):
        client.put("key", "v", cl="quorum", deadline_ms=300)


def test_put_is_forwarded_if_its_coordinator_stops_being_a_replica_during_the_read():
    world, replies = started(4), []
    coordinator = world.owners("default", b"key")[0]
    others = [name for name in world.names if name != coordinator]
    putter = world.open_plain_client(coordinator)
    world.timeline.run(3)
    world.rule([(name, coordinator) for name in others], BadLine(delay=0.05))
    putter.ask({"op": "put", "key": b"key", "value": b"v"}, replies.append, patience=5)
    world.timeline.run(0.02)
    assert not replies
    for process in world.processes.values():
        topology = process.node.topology
        owners = (tuple(topology.index[name] for name in others),) * len(topology.owners)
        topology.update(replace(topology.state.next(), owners=owners, goal=owners))
    world.timeline.run(1)
    assert [reply["ok"] for reply in replies] == [True]
    assert world.client(others[0]).get("key").value == b"v"


def test_rebuilding_node_alone_accepts_a_removal_as_degraded():
    world = started()
    world.client("n1").add("cart", "beer")
    world.kill("n3")
    world.kill("n1")
    start_with(world, "n1", MemoryDisk())
    world.timeline.run(5)
    world.kill("n2")
    world.timeline.run(5)
    assert world.processes["n1"].node.stats()["ap_filling"]
    assert world.client("n1").put("cart", "empty").degraded


def test_fallback_accepts_adds_and_its_member_outlives_the_ttl():
    world = started(5)
    owners = world.owners("default", b"cart")
    others = [name for name in world.names if name not in owners]
    world.client(owners[0]).add("cart", "old", ttl_ms=20_000, w=3)
    world.partition(f"{','.join(owners)} | {','.join(others)}")
    world.timeline.run(5)
    client = world.client(others[0])
    for removal in (
        lambda: client.remove("cart", "old"),
        lambda: client.delete("cart"),
        lambda: client.touch("cart", 1),
    ):
        with pytest.raises(NoQuorum):
            removal()
    assert client.add("cart", "new").degraded
    heal(world)
    assert client.members("cart") == {b"old", b"new"}
    world.timeline.run(20)
    assert client.members("cart") == {b"new"}


def test_emptied_set_and_deleted_counter_leave_no_record_after_the_grace_period():
    world = started(tombstone_grace_seconds=GRACE_SECONDS, repair_seconds=1)
    for name in world.names:
        world.client(name).incr("counter", w=3)
        world.client(name).add("set", name, w=3)
    client = world.client()
    client.delete("counter")
    client.remove("set", *world.names)
    world.timeline.run(GRACE_SECONDS / 2)
    assert stored(world) == dict.fromkeys(world.names, 2)
    world.timeline.run(3 * GRACE_SECONDS)
    assert stored(world) == dict.fromkeys(world.names, 0)
    assert client.incr("counter") == 1


def test_operations_of_one_tick_form_one_version_per_key(monkeypatch):
    world = started()
    rows, receive_frames = [], Process.receive_frames

    def record(process, peer, sent):
        writes = [frame for frame in sent if frame[0] == frames.WRITE and process is world.processes["n2"]]
        rows.extend(len(frames.decode_keys_and_records(frame, frames.WRITE_HEAD_BYTES)[0]) for frame in writes)
        receive_frames(process, peer, sent)

    monkeypatch.setattr(Process, "receive_frames", record)
    with world.client("n1").pipeline() as batch:
        # The client does not sum increments whose amounts differ.
        numbers = [batch.incr("hot", step) for step in range(200)]
        adds = [batch.add("set", b"%d" % number) for number in range(200)]
    assert [each.result() for each in numbers] == list(accumulate(range(200)))
    assert {each.result().added for each in adds} == {1}
    versions = [decode_record(record)[0].dot[1] for _, record in world.processes["n1"].engine.scan(b"", b"\xff" * 40)]
    assert sum(versions) == sum(rows) <= 20


def test_replica_that_rejects_a_key_counts_for_no_operation_on_that_key(monkeypatch):
    world = started()
    for name in ("n2", "n3"):
        ownership = world.processes[name].node.modes["ap"]._ownership
        monkeypatch.setattr(
            ownership, "fenced_keys", lambda keys, epoch: [at for at, key in enumerate(keys) if b"bad" in key]
        )
    with world.client("n1").pipeline(raise_on_error=False) as batch:
        tickets = [(key, batch.add(key, b"%d" % number)) for number in range(20) for key in ("bad", "good", "fine")]
    assert all(ticket.result().degraded == (key == "bad") for key, ticket in tickets)


def test_typed_is_permanent():
    world = settled_world(3, seed=1, partitions=4)

    def change(**fields):
        return ask(world, "n1", "admin.keyspace", **fields)

    assert change(name="shop", typed=True)["ok"]
    assert change(name="shop", r=1)["ok"]
    assert "permanent" in refusal(change(name="shop", typed=False))[1]
    assert "permanent" in refusal(change(name="default", typed=True))[1]
    assert "omit conflicts" in refusal(change(name="shop", conflicts="newest"))[1]
    assert "true or false" in refusal(change(name="other", typed=1))[1]
    world.client("n1", keyspace="shop").add("cart", "beer", w=3)
    restart(world, "n2")
    assert ask(world, "n2", "hello", v=1)["keyspaces"]["shop"]["typed"] is True
    assert world.client("n2", keyspace="shop").members("cart", r=1) == {b"beer"}


@pytest.mark.parametrize("coordinator", ["n1", "n2"], ids=["rebuilding", "stale"])
def test_rebuilding_replica_does_not_count_towards_the_quorum_of_a_removal(coordinator):
    world = started()
    world.partition("n2")
    world.timeline.run(1)
    world.client("n3").add("cart", "beer", cl="quorum")
    world.kill("n3")
    world.kill("n1")
    world.heal()
    start_with(world, "n1", MemoryDisk())
    world.timeline.run(5)
    client = world.client(coordinator)
    with pytest.raises(NoQuorum, match="rebuilt"):
        client.remove("cart", "beer", cl="quorum")
    assert client.remove("cart", "beer").degraded
    assert not client.add("cart", "crisps", cl="quorum").degraded
    world.start("n3")
    world.timeline.run(1)
    assert client.remove("cart", "beer", cl="quorum").removed == 1
    heal(world)
    assert client.members("cart", cl="all") == {b"crisps"}
