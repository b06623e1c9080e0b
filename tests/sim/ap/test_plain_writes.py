"""Puts and deletes without a context replace the existing versions, regardless of which node coordinates them."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from kvbus.core.health.signals import Impairment
from kvbus_modes.ap import frames
from tests.sim.support.bench import Bench


def values(world: Bench, node: int = 0, key: bytes = b"k", **options: int) -> list[bytes]:
    found: list[bytes] = world.ask(node, "get", key=key, **options)["values"]
    return found


def test_a_put_replaces_and_a_delete_deletes_through_any_node() -> None:
    world = Bench(5)
    for node in range(5):
        put = world.ask(node, "put", key=b"k", value=b"%d" % node)
        assert values(world, (node + 1) % 5) == [b"%d" % node]
        assert world.ask(node, "get", key=b"k")["ctx"] == put["ctx"]
    assert world.ask(3, "delete", key=b"k")["ok"]
    assert values(world, 4) == []


@pytest.mark.parametrize("seed", range(12))
def test_each_write_leaves_one_value_despite_network_partitions(seed: int) -> None:
    """A node that missed writes coordinates new writes as soon as it reconnects."""
    world, rng = Bench(3, seed=seed), Random(seed)
    lone: int | None = None
    for number in range(60):
        if rng.random() < 0.2:
            world.network.cut.clear()
            world.time.run(rng.choice([0.0, 0.002, 1.5]))
            lone = rng.choice([None, 0, 1, 2])
            if lone is not None:
                world.network.silence(lone, *({0, 1, 2} - {lone}))
        node = rng.choice([node for node in range(3) if node != lone])
        value = None if rng.random() < 0.2 else b"%d" % number
        write = {"op": "delete"} if value is None else {"op": "put", "value": value}
        assert world.ask(node, key=b"k", w=2, **write)["ok"]
        assert values(world, node, r=2) == ([] if value is None else [value]), f"after write {number}"


def test_coordinator_that_missed_writes_repeats_its_write_once() -> None:
    world = Bench(3)
    for number in range(3):
        assert world.ask(0, "put", key=b"k", value=b"%d" % number, w=3)["ok"]
    world.network.silence(2, 0, 1)
    for number in range(3, 6):
        assert world.ask(0, "put", key=b"k", value=b"%d" % number, w=2)["ok"]
    world.network.cut.clear()
    sent: Counter[int] = Counter()
    world.network.tap = lambda way, found: sent.update(frame[0] for frame in found)
    assert world.ask(2, "put", key=b"k", value=b"new", w=3)["ok"]
    assert sent[frames.WRITE] == 4
    for node in range(3):
        assert values(world, node, r=1) == [b"new"]
    sent.clear()
    assert world.ask(1, "put", key=b"k", value=b"newer", w=3)["ok"]
    assert sent[frames.WRITE] == 2


def test_only_writes_without_a_context_are_repeated() -> None:
    world = Bench(3)
    for key in (b"a", b"b", b"c"):
        assert world.ask(0, "put", key=key, value=b"old", w=3)["ok"]
    world.network.silence(2, 0, 1)
    for key in (b"a", b"b"):
        assert world.ask(0, "put", key=key, value=b"missed", w=2)["ok"]
    world.network.cut.clear()
    reply = world.ask(2, "mput", keys=[b"a", b"b", b"c"], values=[b"1", b"2", b"3"], ctxs=[None, b"", None], w=3)
    assert (reply["errors"], len(reply["ctxs"])) == ([], 3)
    assert None not in reply["ctxs"]
    assert values(world, key=b"a", r=3) == [b"1"]
    assert sorted(values(world, key=b"b", r=3)) == [b"2", b"missed"]
    assert values(world, key=b"c", r=3) == [b"3"]


def test_write_that_was_already_replaced_is_not_repeated() -> None:
    """Both writes are in flight together. Neither may resurrect the other, and exactly one must remain."""
    for seed in range(20):
        world = Bench(3, seed=seed)
        world.network.silence(2, 0, 1)
        assert world.ask(0, "put", key=b"k", value=b"missed", w=2)["ok"]
        world.network.cut.clear()
        ids = [world.send(2, "put", key=b"k", value=value, w=3) for value in (b"first", b"second")]
        world.time.run(1)
        assert all(world.replies[number]["ok"] for number in ids)
        assert values(world, seed % 3, r=3) == [b"second"]


def test_writes_on_both_sides_of_a_network_partition_become_siblings() -> None:
    world = Bench(3)
    world.ask(0, "put", key=b"k", value=b"old", w=3)
    for node in (1, 2):
        world.network.set_link(0, node, False)
    assert world.ask(0, "put", key=b"k", value=b"lone")["degraded"]
    assert "degraded" not in world.ask(1, "put", key=b"k", value=b"majority")
    for node in (1, 2):
        world.network.set_link(0, node, True)
    found = world.ask(0, "get", key=b"k", r=3)
    assert sorted(found["values"]) == [b"lone", b"majority"]
    assert world.ask(2, "put", key=b"k", value=b"plain", w=3)["ok"]
    assert values(world, r=3) == [b"plain"]


def test_last_write_wins_if_the_keyspace_is_configured_for_it() -> None:
    world = Bench(3, conflicts="newest")
    for node in (1, 2):
        world.network.set_link(0, node, False)
    world.ask(1, "put", key=b"k", value=b"early")
    world.ask(1, "put", key=b"gone", value=b"early")
    world.time.run(0.01)
    world.ask(0, "put", key=b"k", value=b"late", ctx=b"")
    world.ask(0, "delete", key=b"gone")
    for node in (1, 2):
        world.network.set_link(0, node, True)
    assert values(world, 1, r=3) == [b"late"]
    assert values(world, 1, b"gone", r=3) == []
    page = world.ask(2, "scan", with_values=True, r=3)
    assert (page["keys"], page["values"]) == ([b"k"], [[b"late"]])


def test_repeatedly_expiring_key_never_reaches_the_sibling_limit() -> None:
    world = Bench(3)
    for number in range(250):
        assert world.ask(number % 3, "put", key=b"session", value=b"x", ttl_ms=1, ctx=b"")["ok"]
        world.time.run(0.01)
        assert values(world, number % 3, b"session") == []


@pytest.mark.parametrize("seed", range(10))
def test_delete_after_a_heal_removes_the_write_of_the_isolated_node(seed: int) -> None:
    world = Bench(3, seed=seed)
    for node in (1, 2):
        world.network.set_link(0, node, False)
    assert world.ask(0, "put", key=b"k", value=b"lone")["degraded"]
    world.time.run(3)
    for node in (1, 2):
        world.network.set_link(0, node, True)
    world.network.slow[0, 1] = 0.01
    assert "degraded" not in world.ask(1, "delete", key=b"k")
    world.time.run(10)
    assert values(world, 1, r=3) == []


@pytest.mark.parametrize("seed", range(10))
def test_node_with_a_full_disk_does_not_hide_versions_on_another_replica(seed: int) -> None:
    world = Bench(3, seed=seed)
    world.network.silence(2, 0, 1)
    assert world.ask(0, "put", key=b"k", value=b"missed", w=2)["ok"]
    world.network.cut.clear()
    world.disks[0].capacity_bytes = 0
    world.ask(0, "put", key=b"x", value=bytes(9000), w=1)
    reply = world.ask(2, "delete", key=b"k")
    world.time.run(5)
    assert reply.get("degraded") or not reply["ok"] or values(world, 1, r=2) == []


def test_only_writes_to_contested_keys_wait_for_a_lagging_replica() -> None:
    world = Bench(3)
    world.time.run(1.0)  # Before the first anti-entropy exchange, a write waits for all replicas.
    world.network.slow[0, 1] = 0.1
    writers: dict[int, int] = {}
    sent: Counter[int] = Counter()

    def write_on(reply: dict[str, Any]) -> None:
        if (node := writers.get(reply["id"])) is not None:
            writers[world.send(node, "put", key=b"k", value=b"%d" % len(writers))] = node

    world.on_reply = write_on
    world.network.tap = lambda way, found: sent.update(frame[0] for frame in found if way == (0, 1))
    for node in (0, 1):
        writers[world.send(node, "put", key=b"k", value=b"first")] = node
    world.time.run(3.0)
    assert 20 < sent[frames.WRITE] < 80
    begun = world.time.now
    assert world.ask(0, "put", key=b"another", value=b"v")["ok"]
    assert world.time.now - begun < 0.02


@pytest.mark.parametrize("is_slow", [False, True])
def test_write_to_a_contested_key_does_not_wait_for_a_slow_replica(is_slow: bool) -> None:
    world = Bench(3)
    world.time.run(1.0)
    for node in (0, 1):
        world.send(node, "put", key=b"k", value=b"concurrent")
    world.time.run(0.05)
    world.network.slow[0, 2] = 0.3
    world.nodes[0].links.mark_peer(Impairment.SLOW, 2, is_impaired=is_slow)
    begun = world.time.now
    assert world.ask(0, "put", key=b"k", value=b"v")["ok"]
    assert (world.time.now - begun < 0.02) == is_slow
