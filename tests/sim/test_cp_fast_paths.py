"""CP fast paths: reads from the local replica, and writes that share an entry and are acknowledged before apply."""

from __future__ import annotations

from typing import Any, cast

import pytest

from kvbus.consensus.group import Group
from kvbus.plugins import mode_plugin
from kvbus_modes.cp import frames
from tests.sim.world import World


def one_group(nodes: int = 3) -> tuple[World, list[int]]:
    """Return a cluster and a list of its nodes that starts with the leader."""
    world = World(nodes, replicas=nodes, plugin=mode_plugin("cp"), partitions=2)
    world.time.run(5)
    assert world.ask(0, "put", key=b"k", value=b"old")["ok"]
    world.time.run(1)
    return world, sorted(range(nodes), key=lambda node: group_at(world, node).leader_state is None)


def group_at(world: World, node: int) -> Group:
    return cast("Group", cast("Any", world.nodes[node]).modes["cp"].groups[0])


def kinds_sent(world: World) -> set[int]:
    kinds: set[int] = set()
    world.network.tap = lambda way, sent: kinds.update(frame[0] for frame in sent)
    return kinds


def test_each_replica_reads_the_last_write_from_its_own_data() -> None:
    world, (leader, *followers) = one_group()
    world.network.slow[leader, followers[0]] = 0.05
    kinds = kinds_sent(world)
    for node in (*followers, leader):
        put = world.ask(leader, "put", key=b"k", value=b"%d" % node)
        got = world.ask(node, "get", key=b"k")
        assert (got["values"], got["rev"]) == ([b"%d" % node], put["rev"])
    assert frames.FORWARD not in kinds


def test_lagging_follower_forwards_the_read_to_the_leader() -> None:
    world, (leader, behind, _) = one_group()
    world.network.silence(leader, behind)
    assert world.ask(leader, "put", key=b"k", value=b"new")["ok"]
    world.network.cut.clear()
    assert world.ask(behind, "get", key=b"k")["values"] == [b"new"]


@pytest.mark.parametrize("doubt", ["term", "learner"])
def test_replica_that_may_be_in_a_later_term_confirms_no_read(doubt: str) -> None:
    world, (leader, asked, away) = one_group()
    world.network.silence(away, leader, asked)
    log = group_at(world, asked).log
    if doubt == "term":
        log.save_hard_state(log.term + 1, away + 1)
    else:
        log.demote()
    assert not world.ask(leader, "get", key=b"k", deadline_ms=300)["ok"]


def test_two_of_five_replicas_confirm_no_read() -> None:
    world, (leader, near, *others) = one_group(5)
    world.network.silence(leader, *others)
    assert not world.ask(near, "get", key=b"k", deadline_ms=300)["ok"]


@pytest.mark.parametrize("deadline_ms", [500, 900])
def test_unconfirmed_get_is_rejected_within_its_deadline(deadline_ms: int) -> None:
    world, (leader, follower, _) = one_group()
    world.network.silence(leader, follower)
    begun = world.time.now
    assert world.ask(follower, "get", key=b"k", deadline_ms=deadline_ms)["error"]["code"] == "no_quorum"
    assert world.time.now - begun <= deadline_ms / 1000


def test_older_members_are_sent_no_unsupported_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frames, "SUPPORTS_READ_INDEX", 0)
    world, nodes = one_group()
    kinds = kinds_sent(world)
    assert [world.ask(node, "get", key=b"k")["values"] for node in nodes] == [[b"old"]] * 3
    assert frames.READ_INDEX not in kinds
    assert frames.pack_forward_response([(7, [])], 1, 0)[0] != frames.SHORT


def test_writes_of_one_tick_share_an_entry_and_each_has_its_own_outcome() -> None:
    world, (leader, *_) = one_group()
    asked: list[dict[str, Any]] = [
        {"op": "put", "key": b"a", "value": b"1"},
        {"op": "cas", "key": b"k", "value": b"2", "rev": 0},
        {"op": "delete", "key": b"b"},
    ]
    ids = world.send_together(leader, asked)
    world.time.run(0.02)
    put, cas, delete = (world.replies[each] for each in ids)
    assert (put["rev"], cas["error"]["code"]) == (delete["rev"], "conflict")


@pytest.mark.parametrize("other", [{"key": b"a"}, {"key": b"b", "ttl_ms": 50}])
def test_writes_with_the_same_key_or_different_ttls_share_no_entry(other: dict[str, Any]) -> None:
    world, (leader, *_) = one_group()
    ids = world.send_together(
        leader, [{"op": "put", "key": b"a", "value": b"1"}, {"op": "put", "value": b"2", **other}]
    )
    world.time.run(0.02)
    assert len({world.replies[each]["rev"] for each in ids}) == 2


def test_put_costs_the_leader_one_fsync_and_is_visible_to_every_kind_of_read() -> None:
    world, (leader, *_) = one_group()
    before = world.engines[leader].stats()["syncs"]
    for _ in range(20):
        world.ask(leader, "put", key=b"k", value=b"v")
    assert world.engines[leader].stats()["syncs"] - before <= 22
    for option in ("stale", "receipt", "with_ttl"):
        begun = world.time.now
        world.ask(leader, "put", key=b"k", value=option.encode())
        assert world.ask(leader, "get", key=b"k", **{option: True})["values"] == [option.encode()]
        assert world.time.now - begun < 0.02
