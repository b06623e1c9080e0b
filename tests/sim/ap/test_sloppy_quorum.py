"""Sloppy quorums. While a key's owners are down, fallback nodes store and serve the key and hand it off later."""

from collections.abc import Iterator

import pytest

import kvbus.sim.world
from kvbus_storage.lsm.engine import LsmEngine
from tests.sim.support.bench import Bench

pytestmark = pytest.mark.tier("quick")


KEY = b"cart"


def five() -> tuple[Bench, list[int], list[int]]:
    """Return a cluster of five nodes, the owners of ``KEY``, and the other nodes."""
    world = Bench(5)
    owners = world.owners(KEY)
    return world, owners, [node for node in range(5) if node not in owners]


def holders(world: Bench) -> list[int]:
    return [
        node for node in world.nodes if any(key.endswith(KEY) for key, _ in world.engines[node].scan(b"", b"\xff" * 40))
    ]


def test_fallback_nodes_store_serve_and_hand_off_keys_of_dead_owners() -> None:
    world, owners, others = five()
    for owner in owners:
        world.crash(owner)
    put = world.ask(others[0], "put", key=KEY, value=b"beer", receipt=True)
    assert put["degraded"]
    assert (put["receipt"]["primary"], put["receipt"]["hinted"]) == (0, 2)
    for other in others:
        got = world.ask(other, "get", key=KEY, receipt=True)
        assert (got["values"], got["degraded"]) == ([b"beer"], True)
        assert got["receipt"]["hinted"] >= 1
    assert world.ask(others[0], "stats")["stats"]["ap_fallback_partitions"] >= 1
    for owner in owners:
        world.start(owner)
    world.time.run(30)
    assert holders(world) == sorted(owners)
    assert world.ask(others[0], "stats")["stats"]["ap_fallback_partitions"] == 0
    for node in range(5):
        assert world.ask(node, "get", key=KEY)["values"] == [b"beer"]


def test_only_owners_count_towards_a_strict_quorum() -> None:
    world, owners, others = five()
    for owner in owners:
        world.crash(owner)
    for demand in ("w", "pw"):
        refused = world.ask(others[0], "put", key=KEY, value=b"beer", **{demand: 1})["error"]
        assert (refused["code"], refused["definite"]) == ("no_quorum", True)
    assert holders(world) == []


def test_fallback_node_never_reports_an_unknown_key_as_absent() -> None:
    world, owners, others = five()
    neighbours = [b"%d" % number for number in range(200)]
    with_same_owners = [key for key in neighbours if sorted(world.owners(key)) == sorted(owners)]
    assert len(with_same_owners) > 3
    world.ask(owners[0], "put", key=with_same_owners[0], value=b"there")
    for owner in owners:
        world.crash(owner)
    assert world.ask(others[0], "get", key=with_same_owners[0])["error"]["code"] == "no_quorum"
    assert world.ask(others[0], "delete", key=with_same_owners[0])["error"]["code"] == "no_quorum"
    world.ask(others[0], "put", key=KEY, value=b"beer")
    got = world.ask(others[1], "mget", keys=[with_same_owners[0], KEY, with_same_owners[1]])
    assert got["values"][1] == [b"beer"]
    assert [(index, error["code"]) for index, error in got["errors"]] == [(0, "no_quorum"), (2, "no_quorum")]


@pytest.mark.parametrize("delay_ms", range(4))
def test_write_during_hinted_handoff_is_kept(delay_ms: int) -> None:
    """A node that cannot reach the owners writes to a node that can, and then crashes permanently."""
    world, owners, (first, second) = five()
    keys = [key for key in (b"%d" % number for number in range(3000)) if world.owners(key) == owners]
    for owner in owners:
        world.crash(owner)
    world.ask(first, "mput", keys=keys, values=[b"old"] * len(keys))
    for owner in owners:
        world.start(owner)
        world.network.set_link(owner, second, False)
    deadline = world.time.now + 10
    while not all(any(world.engines[owner].scan(b"", b"\xff" * 40)) for owner in owners):
        assert world.time.now < deadline, "the handoff has not started"
        world.time.run(0.0001)
    world.time.run(delay_ms / 1000)
    # The writes are spread over the handoff, so that some arrive while their old records are in flight.
    for part in (keys[start::40] for start in range(40)):
        assert world.ask(second, "mput", keys=part, values=[b"new"] * len(part))["acks"] == 2
    world.crash(second)
    world.time.run(30)
    assert world.ask(owners[0], "mget", keys=keys)["values"] == [[b"new"]] * len(keys)


def test_returned_owner_receives_the_handoff_while_other_owners_are_down() -> None:
    world, owners, others = five()
    for owner in owners:
        world.crash(owner)
    world.ask(others[0], "put", key=KEY, value=b"beer")
    world.start(owners[1])
    world.time.run(10)
    assert holders(world) == sorted([owners[1], *others])
    for other in others:
        world.crash(other)
    assert world.ask(owners[1], "get", key=KEY, r=1)["values"] == [b"beer"]


def test_fallback_records_are_not_rescanned_while_their_owners_stay_down(monkeypatch: pytest.MonkeyPatch) -> None:
    scans, scan = list[bytes](), LsmEngine.iterate

    def counted(self: LsmEngine, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        scans.append(start)
        return scan(self, start, end)

    monkeypatch.setattr(LsmEngine, "iterate", counted)
    world = kvbus.sim.world.World(5)
    world.settle()
    owners = world.owners("default", KEY)
    other = next(name for name in world.names if name not in owners)
    for owner in owners:
        world.kill(owner)
    world.timeline.run(3)
    with world.client(other) as client:
        assert client.put(KEY, b"beer").degraded
    world.timeline.run(3)
    assert scans
    scans.clear()
    world.timeline.run(60)
    assert scans == []
    metrics = world.processes[other].metrics
    assert metrics.hint_replays_total == 0
    world.start(owners[0])
    world.timeline.run(3)
    assert metrics.hint_replays_total >= 1


def test_handoff_of_changing_records_backs_off_while_an_owner_stays_down() -> None:
    world = kvbus.sim.world.World(5)
    world.settle()
    first, second, third = world.owners("default", KEY)
    holder, coordinator = (name for name in world.names if name not in (first, second, third))
    world.kill(first)
    world.kill(second)
    world.timeline.run(3)
    with world.client(coordinator) as client:
        for number in range(70):
            client.put(KEY, b"%d" % number)
            world.timeline.run(1)
        # The record is sent once, and again after 1, 2, 4, ... seconds.
        assert 2 <= world.processes[holder].metrics.hint_replays_total <= 8
        world.kill(third)
        world.timeline.run(3)
        client.put(KEY, b"missed")
    world.timeline.run(3)
    world.kill(coordinator)
    # An owner that returns does not wait for the backoff to expire.
    world.start(third)
    world.timeline.run(3)
    world.kill(holder)
    world.timeline.run(3)
    with world.client(third) as client:
        assert client.get(KEY, r=1).value == b"missed"


def test_old_record_that_returns_after_handoff_causes_no_dot_reuse() -> None:
    world, owners, (first, second) = five()
    for owner in owners:
        world.crash(owner)
    world.ask(first, "put", key=KEY, value=b"1")
    world.network.set_link(first, second, False)
    world.ask(first, "put", key=KEY, value=b"2")
    for owner in owners:
        world.start(owner)
        world.network.set_link(owner, second, False)
    world.time.run(20)
    assert first not in holders(world)
    for owner in owners:
        world.crash(owner)
    world.network.set_link(first, second, True)
    world.ask(second, "put", key=KEY, value=b"3")
    world.ask(first, "put", key=KEY, value=b"4")
    for owner in owners:
        world.start(owner)
    world.time.run(20)
    assert sorted(world.ask(owners[0], "get", key=KEY)["values"]) == [b"2", b"4"]
