"""A change that the only voter confirms is on a second disk, so it survives the loss of the voter's."""

import pytest

from tests.sim.support.node_requests import ask, order, refusal
from tests.sim.support.worlds import settled_world


@pytest.fixture
def pair():
    world = settled_world(2, partitions=4, grows=True)
    order(world, "n1", "keyspace", name="tenant", mode="ap")
    assert world.topology.state.voters() == [0]
    return world


def has_tenant(world, name):
    return "tenant" in world.processes[name].node.keyspaces


@pytest.mark.parametrize(("op", "fields"), [("drop_keyspace", {}), ("keyspace", {"mode": "ap"})], ids=["new", "done"])
def test_change_is_refused_while_the_other_owner_is_down(pair, op, fields):
    pair.kill("n2")
    pair.timeline.run(5)
    code, message = refusal(ask(pair, "n1", f"admin.{op}", name="tenant", **fields))
    assert (code, message.endswith("kvbus leave n2 --lost"), has_tenant(pair, "n1")) == ("no_quorum", True, True)


def test_reply_waits_until_the_other_owner_has_stored_the_change(pair):
    client, replies = pair.open_plain_client("n1"), []
    pair.timeline.run(1)
    pair.hang("n2")
    client.ask({"op": "admin.drop_keyspace", "name": "tenant"}, replies.append, patience=10)
    pair.timeline.run(0.3)
    assert (replies, has_tenant(pair, "n1")) == ([], False)
    pair.resume("n2")
    pair.timeline.run(0.1)
    assert (replies[0]["ok"], has_tenant(pair, "n2")) == (True, False)


def test_change_that_the_other_owner_has_missed_times_out_at_its_deadline(pair):
    client, replies = pair.open_plain_client("n1"), []
    pair.timeline.run(1)
    pair.hang("n2")
    client.ask({"op": "admin.drop_keyspace", "name": "tenant", "deadline_ms": 100}, replies.append, patience=10)
    pair.timeline.run(0.11)
    code, message = refusal(replies[0])
    assert (code, "in effect, but n2 has not stored it" in message) == ("timeout", True)


def test_dead_member_can_be_force_removed_and_the_only_owner_then_decides_alone(pair):
    pair.kill("n2")
    pair.timeline.run(5)
    order(pair, "n1", "leave", name="n2", lost=True)
    order(pair, "n1", "drop_keyspace", name="tenant")


def test_node_can_join_while_the_other_owner_is_down(pair):
    pair.kill("n2")
    pair.timeline.run(5)
    pair.join("n3", via="n1")
    pair.timeline.run(5)
    assert pair.processes["n3"].is_up


def test_member_without_partitions_is_not_needed():
    world = settled_world(1, partitions=4, grows=True)
    world.join("n2", lambda: world.kill("n2"))
    world.timeline.run(5)
    assert len(world.topology.state.current_members()) == 2
    order(world, "n1", "keyspace", name="tenant", mode="ap")
