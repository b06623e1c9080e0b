"""A CP scan needs few round trips, and it returns every write that was acknowledged before it began."""

from collections import Counter

import pytest

from kvbus.plugins import mode_plugin
from kvbus_modes.cp import frames
from tests.sim.support.bench import Bench
from tests.sim.support.single_group import one_group

KEYS = sorted(b"in/%d" % number for number in range(200))


def loaded(nodes):
    """Return a cluster with 16 partitions in 8 groups."""
    world = Bench(nodes, plugin=mode_plugin("cp"))
    world.time.run(5)
    world.send_together(0, [{"op": "put", "key": key, "value": key} for key in (*KEYS, b"a", b"z")])
    world.time.run(2)
    return world


def scan(world, node, **fields):
    keys, cursor = [], {}
    while True:
        page = world.ask(node, "scan", prefix=b"in/", **cursor, **fields)
        assert len(page["keys"]) <= fields.get("limit", 1000)
        keys += page["keys"]
        if page["cursor"] is None:
            return sorted(keys)
        cursor = {"cursor": page["cursor"]}


def count_frames(world):
    counts = Counter()
    world.network.tap = lambda way, sent: counts.update(frame[0] for frame in sent)
    return counts


def test_scan_of_local_replicas_is_confirmed_in_one_round_trip():
    world = loaded(3)
    counts = count_frames(world)
    assert scan(world, 0) == KEYS
    assert counts[frames.FORWARD] == 0
    # Each peer confirms the groups that it leads, and the groups that the scanning node leads.
    assert 0 < counts[frames.READ_INDEX] <= 4


def test_scan_sends_one_request_for_each_group_without_a_local_replica():
    world = loaded(6)
    scan(world, 0)
    counts = count_frames(world)
    assert scan(world, 0) == KEYS
    assert counts[frames.FORWARD] == 8 - len(world.nodes[0].modes["cp"].groups) > 0


@pytest.mark.parametrize("limit", [1, 7, 13, 200])
def test_pages_return_each_key_once(limit):
    assert scan(loaded(6), 0, limit=limit) == KEYS


def test_lagging_follower_returns_the_latest_write():
    world, (leader, behind, _) = one_group()
    world.network.silence(leader, behind)
    assert world.ask(leader, "put", key=b"k", value=b"new")["ok"]
    world.network.cut.clear()
    assert world.ask(behind, "scan", with_values=True)["values"] == [[b"new"]]


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_isolated_replica_serves_no_scan(role):
    world, nodes = one_group()
    isolated = nodes.pop(role)
    world.network.silence(isolated, *nodes)
    assert not world.ask(isolated, "scan")["ok"]


def test_follower_does_not_return_an_expired_key():
    world, (leader, follower, _) = one_group()
    assert world.ask(leader, "put", key=b"brief", value=b"v", ttl_ms=20)["ok"]
    assert b"brief" in world.ask(follower, "scan")["keys"]
    world.time.run(0.021)
    assert world.ask(follower, "scan")["keys"] == [b"k"]


def forward_scans(limit, after_first_response=lambda world: None):
    """Start five scans at a node without a replica, and return how many the leader answers in each of its steps."""
    world = Bench(4, plugin=mode_plugin("cp"), partitions=1)
    world.time.run(5)
    (outsider,) = set(range(4)) - set(world.topology.owners[0])
    world.ask(0, "mput", keys=[b"%d" % number for number in range(1000)], values=[b"v"] * 1000)
    world.time.run(2)
    responses = []

    def tap(way, sent):
        if count := sum(frame[0] == frames.FORWARD_ANSWER for frame in sent):
            responses.append(count)
            if len(responses) == 1:
                after_first_response(world)

    world.network.tap = tap
    scans = world.send_together(outsider, [{"op": "scan", "limit": limit, "deadline_ms": 20_000} for _ in range(5)])
    world.time.run(10)
    assert [len(world.replies[each]["keys"]) for each in scans] == [limit] * 5
    return responses


def test_leader_spreads_long_scans_over_steps():
    assert forward_scans(1000) == [1] * 5


def test_leader_serves_short_scans_together():
    assert forward_scans(10) == [5]


def test_waiting_scans_go_to_the_next_leader_after_a_failed_append():
    def fail_append(world):
        leader = world.nodes[0].raft_mode.leaders()[0]
        world.time.at(world.time.now, lambda: world.deliver(leader, lambda tick: setattr(tick, "append_failed", True)))

    # Each scan that was still waiting gets a redirect before its page.
    assert sum(forward_scans(1000, fail_append)) > 5


def ordered_group():
    """Return a cluster whose scans are ordered, its leader and a follower."""
    world = Bench(3, plugin=mode_plugin("cp"), partitions=1, placement="one")
    world.time.run(5)
    assert world.ask(0, "put", key=b"k", value=b"old")["ok"]
    world.time.run(1)
    leader = world.nodes[0].raft_mode.leaders()[0]
    return world, leader, (leader + 1) % 3


def test_follower_serves_an_ordered_scan_with_the_latest_write():
    world, leader, follower = ordered_group()
    counts = count_frames(world)
    assert world.ask(follower, "scan", reverse=True, with_values=True)["values"] == [[b"old"]]
    assert (counts[frames.READ_INDEX], counts[frames.FORWARD]) == (1, 0)
    world.network.silence(leader, follower)
    assert world.ask(leader, "put", key=b"k", value=b"new")["ok"]
    world.network.cut.clear()
    assert world.ask(follower, "scan", reverse=True, with_values=True)["values"] == [[b"new"]]


@pytest.mark.parametrize("role", [1, 2], ids=["leader", "follower"])
def test_isolated_replica_serves_no_ordered_scan(role):
    world, isolated = (group := ordered_group())[0], group[role]
    world.network.silence(isolated, *({0, 1, 2} - {isolated}))
    assert not world.ask(isolated, "scan", reverse=True)["ok"]
