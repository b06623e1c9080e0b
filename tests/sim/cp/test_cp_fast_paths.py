"""CP fast paths: reads from the local replica, and writes that share an entry and are acknowledged before apply."""

from collections import Counter
from statistics import median_low
from typing import Any

import pytest

from kvbus_modes.cp import frames
from tests.sim.support.bench import Bench
from tests.sim.support.single_group import group_at, one_group


def kinds_sent(world: Bench) -> set[int]:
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


def costs(world: Bench, node: int, requests: list[dict[str, Any]]) -> dict[str, int]:
    """Return the median steps, peer frames and fsyncs of all nodes for requests that are sent one at a time."""
    counts: Counter[str] = Counter()

    def counted(step: Any) -> Any:
        def run(tick: Any, out: Any) -> None:
            step(tick, out)
            counts.update(steps=1, frames=sum(map(len, out.peer_frames.values())), fsyncs=int(out.commit))

        return run

    for each in world.nodes.values():
        each.step = counted(each.step)
    samples = []
    for request in requests:
        counts.clear()
        assert world.ask(node, **request)["ok"]
        world.time.run(0.007)
        samples.append(counts.copy())
    return {name: median_low(sample[name] for sample in samples) for name in ("steps", "frames", "fsyncs")}


@pytest.mark.parametrize(
    "write",
    [
        lambda number: {"op": "put", "key": b"k", "value": b"v"},
        lambda number: {"op": "txn", "put": [[b"k", b"v"]], "once": b"%d" % number},
        lambda number: {"op": "incr", "key": b"n", "once": b"%d" % number},
    ],
    ids=["put", "txn", "incr"],
)
def test_lone_write_at_the_leader_costs_one_append_and_one_fsync_per_replica(write: Any) -> None:
    world, (leader, *_) = one_group()
    assert costs(world, leader, [write(number) for number in range(21)]) == {"steps": 8, "frames": 4, "fsyncs": 3}


@pytest.mark.parametrize(("role", "steps"), [("leader", 4), ("follower", 3)])
def test_lone_get_costs_one_round_trip_to_one_peer(role: str, steps: int) -> None:
    """After a pause, the leader's get also causes the step in which its hedge would be due."""
    world, (leader, follower, _) = one_group()
    gets = [{"op": "get", "key": b"k"}] * 21
    assert costs(world, leader if role == "leader" else follower, gets) == {"steps": steps, "frames": 2, "fsyncs": 0}


def get_seconds(world: Bench, node: int) -> float:
    begun = world.time.now
    assert world.ask(node, "get", key=b"k")["values"] == [b"old"]
    return world.time.now - begun


def test_get_at_the_leader_is_hedged_once_when_the_faster_follower_stalls() -> None:
    world, (leader, fast, other) = one_group()
    world.network.slow[leader, other] = 0.02
    assert get_seconds(world, leader) < 0.007
    world.time.run(0.03)
    world.network.slow = {(leader, fast): 0.4}
    assert 0.005 < get_seconds(world, leader) < 0.012
    assert max(get_seconds(world, leader) for _ in range(50)) < 0.012


def test_transactions_of_one_tick_share_an_entry_until_one_uses_a_written_key() -> None:
    world, (leader, *_) = one_group()
    requests: list[dict[str, Any]] = [
        {"put": [[b"a", b"1"]], "once": b"first"},
        {"put": [[b"b", b"2", 60_000]], "once": b"first"},
        {"put": [[b"c", b"3", 9000]], "expect": [[b"c", 0]]},
        {"put": [[b"k", b"4"]], "expect": [[b"k", 0]]},
        {"put": [[b"a", b"5"]], "get": [b"a"], "once": b"first"},
        {"put": [[b"a", b"6"]], "get": [b"a"]},
    ]
    ids = world.send_together(leader, [{"op": "txn", **each} for each in requests])
    world.time.run(0.02)
    a, b, c, conflict, replayed, again = (world.replies[each] for each in ids)
    assert a["rev"] == b["rev"] == c["rev"] == replayed["rev"] == again["rev"] - 1
    assert (conflict["error"]["code"], replayed["replayed"], again["values"]) == ("conflict", True, [[b"1"]])
    reply = world.ask(leader, "mget", keys=[b"a", b"b", b"c", b"k"], with_ttl=True)
    assert reply["values"] == [[b"6"], [b"2"], [b"3"], [b"old"]]
    assert [ttl_ms and round(ttl_ms / 1000) for (ttl_ms,) in reply["ttls_ms"]] == [None, 60, 9, None]


def test_increment_sees_the_unapplied_writes_of_earlier_steps() -> None:
    world, (leader, *_) = one_group()
    numbers = []
    for start in range(0, 300, 100):
        numbers.append(world.ask(leader, "incr", key=b"n")["number"])
        world.ask(leader, "put", key=b"n", value=b"%d" % start)
        numbers.append(world.ask(leader, "incr", key=b"n")["number"])
        world.ask(leader, "txn", put=[[b"n", b"%d" % (start + 50)]])
    assert numbers == [1, 1, 51, 101, 151, 201]
