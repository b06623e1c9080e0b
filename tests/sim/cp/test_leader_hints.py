"""A client sends CP writes to the leader of the key's Raft group, and a wrong hint costs only a forward."""

from contextlib import suppress

import pytest

from kvbus.client.api import requests
from kvbus.client.api.operation import Operation
from kvbus.client.api.options import default_params
from kvbus.client.machine import state_machine
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError, RequestTimeout
from kvbus.sim.client import SimClient
from kvbus.sim.world import World
from kvbus.wire.cbor import decode_map
from tests.sim.support.rebalancing import finish
from tests.sim.support.switches import switch

pytestmark = pytest.mark.tier("nightly")


KEYSPACES = {
    "default": Keyspace(name="default", mode="cp", n=3, r=2, w=2),
    "cache": Keyspace(name="cache", n=3, r=2, w=2),
}
KEYS = [b"k%d" % number for number in range(24)]


class RecordingWorld(World):
    """A settled cluster that records the receiver and the fields of each client request."""

    def __init__(self, nodes=3, **settings):
        self.requests = []
        super().__init__(nodes, keyspaces=KEYSPACES, **settings)
        self.settle()
        self.timeline.run(5)

    def deliver(self, node, client, session_number, body):
        self.requests.append((self.name_of(node), decode_map(body)))
        super().deliver(node, client, session_number, body)

    def leader(self, key, keyspace="default"):
        voter = next(name for name in self.voters(keyspace, key) if self.processes[name].is_up)
        return self.name_of(self.processes[voter].node.modes["cp"].leaders()[self.partition_of(keyspace, key)])

    def put_all(self, client):
        """Write every key, and return the keys that did not go to their leader."""
        self.requests.clear()
        for key in KEYS:
            client.put(key, b"v")
        puts = [(name, fields["key"]) for name, fields in self.requests if fields["op"] == "put"]
        return [key for name, key in puts if name != self.leader(key)]


def connected_client(world):
    client = world.client()
    client.ping()
    world.timeline.run(1)
    return client


@pytest.mark.parametrize("raft_groups", [8, 16])
def test_every_kind_of_write_goes_to_the_leader(raft_groups):
    world = RecordingWorld(raft_groups=raft_groups)
    client = connected_client(world)
    for key in KEYS[:8]:
        world.requests.clear()
        client.cas(key, b"1", rev=client.put(key, b"0").rev)
        assert client.incr(key) == 2
        assert client.touch(key, ttl_ms=9000)
        client.txn(put={key: b"3"})
        client.delete(key)
        assert [name for name, _ in world.requests] == [world.leader(key)] * 6


def test_replies_name_the_leaders_that_the_topology_omits():
    world = RecordingWorld(6)
    client = connected_client(world)
    assert world.put_all(client)
    assert not world.put_all(client)


def test_hints_follow_the_leaders_through_a_restart():
    world = RecordingWorld()
    client = connected_client(world)
    for change in (world.kill, world.start):
        change("n1")
        world.timeline.run(8)
        world.put_all(client)
        assert not world.put_all(client)
        assert not any("with_leader" in fields for _, fields in world.requests)


def test_coordinated_reads_batches_and_ap_writes_stay_on_one_node():
    world = RecordingWorld()
    client = connected_client(world)
    world.requests.clear()
    client.put_many(dict.fromkeys(KEYS, b"v"))
    for key in KEYS:
        client.get(key, receipt=True)
        client.put(key, b"v", keyspace="cache")
    assert len(world.requests) == 1 + 2 * len(KEYS)
    assert len({name for name, _ in world.requests}) == 1
    assert not any("with_leader" in fields for _, fields in world.requests)


def test_client_that_reaches_one_node_keeps_writing(monkeypatch):
    world = RecordingWorld()
    shell = world.open_shell("n1", routing="topology")
    monkeypatch.setattr(world.network, "connect", lambda *_, **__: None)
    client = SimClient(shell, world._pass_time)
    world.put_all(client)
    world.put_all(client)
    assert {name for name, _ in world.requests} == {"n1"}


@pytest.mark.parametrize(
    ("keyspace", "asks", "has_leader"), [("default", True, True), ("default", False, False), ("cache", True, False)]
)
def test_reply_names_the_leader_only_on_request_in_a_cp_keyspace(keyspace, asks, has_leader):
    world, replies = RecordingWorld(), []
    fields = {"op": "put", "ks": keyspace, "key": b"k", "value": b"v"} | ({"with_leader": True} if asks else {})
    plain = world.open_plain_client("n1")
    world.timeline.run(1)
    plain.ask(fields, replies.append, patience=1)
    world.timeline.run(1)
    assert replies[0].get("error") is None
    assert replies[0].get("leader") == (world.topology.index[world.leader(b"k")] if has_leader else None)


def test_writes_leave_a_paused_leader_before_an_election_can_end():
    world = RecordingWorld()
    client = connected_client(world)
    client.get(b"k", receipt=True)
    home = world.requests[-1][0]
    key = next(key for key in KEYS if world.leader(key) != home)
    other = next(each for each in KEYS if each != key and world.leader(each) == world.leader(key))
    world.pause(world.leader(key))
    client._simulation._shell.submit(requests.put(Operation, default_params("default", 5000), key, b"v", None, {}))
    world.timeline.run(0.6)
    world.requests.clear()
    with suppress(ClientError):
        client.put(other, b"v")
    assert world.requests[0][0] == home


def test_increments_keep_their_order_while_the_leader_is_being_learned(monkeypatch):
    monkeypatch.setattr(state_machine, "MAX_FRAMES_IN_FLIGHT", 8)
    world = RecordingWorld(6)
    client = connected_client(world)
    for key in KEYS[:8]:
        with client.pipeline() as pipeline:
            results = [pipeline.incr(key) for _ in range(40)]
        assert [result.result() for result in results] == list(range(1, 41))


def test_write_at_a_partitioned_leader_fails_as_soon_as_a_forwarded_write_would():
    world = RecordingWorld()
    client = connected_client(world)
    leader, started_at = world.leader(b"k"), world.timeline.now
    world.partition(f"{leader}|{','.join(name for name in world.names if name != leader)}")
    with pytest.raises(RequestTimeout):
        client.put(b"k", b"v")
    # A link is lost after at most two seconds of silence.
    assert world.timeline.now - started_at < 2.1


def test_increments_keep_their_order_if_the_leader_stalls(monkeypatch):
    monkeypatch.setattr(state_machine, "MAX_FRAMES_IN_FLIGHT", 16)
    world = RecordingWorld()
    client = connected_client(world)
    client.get(b"k")
    home, deliver = world.requests[-1][0], world.deliver
    key = next(key for key in KEYS if world.leader(key) != home)
    leader = world.leader(key)

    def stall_at_the_second_request(*arguments):
        deliver(*arguments)
        if len(world.requests) == 2:
            world.pause(leader)
            world.timeline.at(world.timeline.now + 0.7, lambda: world.resume(leader))

    monkeypatch.setattr(world, "deliver", stall_at_the_second_request)
    world.requests.clear()
    with client.pipeline() as pipeline:
        # The leader queues increments with different options, so a forwarded one could overtake them.
        results = [pipeline.incr(key, ttl_ms=60_000 + number) for number in range(40)]
    assert [result.result() for result in results] == list(range(1, 41))


def test_hints_follow_the_replicas_to_new_members():
    world = RecordingWorld()
    client = connected_client(world)
    for name in ("n4", "n5", "n6"):
        world.join(name)
        world.timeline.run(2)
    finish(world)
    world.timeline.run(35)
    for _ in range(3):
        world.put_all(client)
        world.timeline.run(1.1)
    assert not world.put_all(client)


@pytest.mark.parametrize("raft_groups", [8, 16])
def test_routing_follows_a_switch_of_modes(raft_groups):
    world = RecordingWorld(raft_groups=raft_groups)
    client = connected_client(world)

    def put_all_after_a_switch():
        switch(world)
        # The client refreshes its topology every 30 s.
        world.timeline.run(31)
        world.put_all(client)
        return world.put_all(client)

    put_all_after_a_switch()
    assert len({name for name, _ in world.requests}) == 1, "AP writes stay on one node"
    assert not put_all_after_a_switch()


def test_writes_go_to_the_leader_in_a_keyspace_that_is_added_later():
    world = RecordingWorld(raft_groups=16)
    client = connected_client(world)
    world.change_members("admin.keyspace", {"name": "bank", "mode": "cp"})
    world.timeline.run(31)
    client.ping()
    world.timeline.run(1)
    world.requests.clear()
    for key in KEYS:
        client.put(key, b"v", keyspace="bank")
    receivers = [name for name, fields in world.requests if fields["op"] == "put"]
    assert receivers == [world.leader(key, "bank") for key in KEYS]
