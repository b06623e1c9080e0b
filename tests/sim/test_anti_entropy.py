"""Copies that missed writes become equal by themselves, and what moves follows the difference."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from kvbus.core.types import NodeIndex
from kvbus.sim.world import World as Processes
from kvbus_modes.ap import frames
from kvbus_modes.ap.repair import anti_entropy_frames, merkle_trees
from kvbus_modes.ap.repair.anti_entropy import REPAIR_JOB
from tests.sim.world import World


def fill(world: World, count: int, node: int = 0, prefix: bytes = b"k", size: int = 100, **options: Any) -> None:
    for first in range(0, count, 500):
        keys = [prefix + b"%06d" % number for number in range(first, min(first + 500, count))]
        reply = world.ask(node, "mput", keys=keys, values=[bytes(size)] * len(keys), **options)
        assert reply["errors"] == []


def copies(world: World) -> list[list[tuple[bytes, bytes]]]:
    return [list(world.engines[node].scan(b"", b"\xff" * 40)) for node in range(len(world.nodes))]


def are_equal(world: World) -> bool:
    first, *others = copies(world)
    return all(other == first for other in others)


def cut_off(world: World, node: int, is_up: bool) -> None:
    for other in range(3):
        if other != node:
            world.network.set_link(node, other, is_up)


def repair(world: World) -> None:
    """Let the periodic comparison be due on all nodes."""
    for node in world.nodes:
        world.deliver(node, lambda tick: tick.jobs.append(REPAIR_JOB))


@pytest.mark.parametrize("lone", range(3))
def test_both_sides_of_a_partition_are_equal_soon_after_the_heal(lone: int) -> None:
    world = World(3)
    fill(world, 300)
    cut_off(world, lone, False)
    fill(world, 200, lone, b"lone")
    fill(world, 200, (lone + 1) % 3, b"majority")
    world.ask(lone, "put", key=b"both", value=b"1")
    world.ask((lone + 1) % 3, "put", key=b"both", value=b"2")
    world.ask((lone + 1) % 3, "delete", key=b"k000000")
    assert not are_equal(world)
    cut_off(world, lone, True)
    world.time.run(5)
    assert are_equal(world)
    for node in range(3):
        assert sorted(world.ask(node, "get", key=b"both", r=1)["values"]) == [b"1", b"2"]
        assert world.ask(node, "get", key=b"k000000", r=1)["values"] == []


def test_what_was_missed_without_a_lost_link_is_found_by_the_periodic_comparison() -> None:
    world = World(3)
    world.time.run(1)
    world.network.silence(2, 0, 1)
    fill(world, 50)
    world.network.cut.clear()
    world.time.run(5)
    assert not are_equal(world)
    repair(world)
    world.time.run(5)
    assert are_equal(world)


def test_one_changed_key_moves_little_and_equal_copies_are_not_read_again() -> None:
    world = World(3, partitions=4)
    fill(world, 20_000)
    repair(world)
    world.time.run(20)
    world.network.silence(2, 0, 1)
    world.ask(0, "put", key=b"k000007", value=b"new")
    world.network.cut.clear()
    sent: Counter[int] = Counter()
    world.network.tap = lambda way, found: sent.update({frame[0]: len(frame) for frame in found})
    repair(world)
    world.time.run(20)
    assert are_equal(world)
    assert sum(sent.values()) < 50_000
    assert sent[frames.WRITE] < 1000

    sent.clear()
    reads: list[bytes] = []
    for node in world.nodes.values():
        watch_scans(node, reads)
    repair(world)
    world.time.run(20)
    assert reads == []
    assert set(sent) == {anti_entropy_frames.ROOTS, anti_entropy_frames.EQUAL, anti_entropy_frames.ANSWER}
    assert sum(sent.values()) < 1000


def watch_scans(node: Any, reads: list[bytes]) -> None:
    replica = node.modes["ap"]._replica
    scan = replica.scan

    def noted(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        reads.append(start)
        found: Iterator[tuple[bytes, bytes]] = scan(start, end)
        return found

    replica.scan = noted


def test_a_node_that_was_down_gets_all_that_it_missed() -> None:
    world = World(3)
    world.crash(2)
    fill(world, 2000)
    world.start(2)
    world.time.run(10)
    assert are_equal(world)
    keys = [b"k%06d" % number for number in range(1000)]
    assert all(world.ask(2, "mget", keys=keys, r=1)["values"])


def test_records_longer_than_a_frame_arrive_in_parts() -> None:
    world = World(3, partitions=1)
    cut_off(world, 1, False)
    fill(world, 1000, size=10_000)
    cut_off(world, 1, True)
    world.time.run(10)
    assert are_equal(world)


def test_an_exchange_with_a_node_that_does_not_answer_begins_anew() -> None:
    world = World(3)
    fill(world, 10)
    world.network.silence(0, 1)
    fill(world, 10, prefix=b"missed", w=1)
    repair(world)
    world.time.run(3)
    world.network.cut.clear()
    world.time.run(3)
    repair(world)
    world.time.run(5)
    assert are_equal(world)


def test_a_comparison_that_was_broken_off_leaves_no_tree_of_before(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merkle_trees, "_SLICE_KEYS", 16)
    world = World(3, partitions=1)
    fill(world, 500)
    world.time.run(20)
    cut_off(world, 0, False)
    fill(world, 100, prefix=b"lone")
    for _ in range(3):
        cut_off(world, 0, True)
        world.time.run(0.05)
        cut_off(world, 0, False)
    cut_off(world, 0, True)
    world.time.run(20)
    assert are_equal(world)


@pytest.mark.usefixtures("no_anti_entropy")
def test_an_owner_gets_what_it_missed_as_soon_as_it_is_back() -> None:
    world = World(3)
    cut_off(world, 2, False)
    fill(world, 500)
    world.ask(0, "delete", key=b"k000001")
    metrics = world.nodes[0].metrics
    stats = world.nodes[0].stats()
    assert stats["ap_pending_hints"] == stats["ap_pending_hints_for_n3"] == 500
    cut_off(world, 2, True)
    world.time.run(1)
    assert are_equal(world)
    assert (world.nodes[0].stats()["ap_pending_hints"], metrics.hint_replays_total) == (0, 500)


def test_an_owner_that_took_no_more_bytes_gets_what_it_missed_though_its_link_stayed_up() -> None:
    world = World(3)
    links = world.nodes[0].links
    links.sent(NodeIndex(2), world.time.now, 65 << 20)
    fill(world, 10)
    assert world.nodes[0].stats()["ap_pending_hints"] == 10
    links.took(NodeIndex(2), 0)
    repair(world)
    world.time.run(1)
    assert world.nodes[0].stats()["ap_pending_hints"] == 0
    assert are_equal(world)


@pytest.mark.usefixtures("no_anti_entropy")
@pytest.mark.parametrize("seed", range(4))
def test_owners_whose_links_come_back_one_after_the_other_get_all_that_they_missed(seed: int) -> None:
    world = Processes(3, seed=seed, partitions=4)
    world.settle()
    world.partition("n1 | n2,n3")
    world.timeline.run(3)
    with world.client("n1") as lone, world.client("n2") as majority:
        lone.put_many([(b"lone%d" % number, b"") for number in range(1000)])
        majority.put_many([(b"majority%d" % number, b"") for number in range(1000)])
    world.heal()
    world.timeline.run(1)
    assert [process.node.stats()["engine_keys"] for process in world.processes.values()] == [2000] * 3


@pytest.mark.usefixtures("no_anti_entropy")
@pytest.mark.parametrize("reader", range(3))
def test_a_read_that_meets_an_older_copy_brings_it_up_to_date(reader: int) -> None:
    world = World(3)
    fill(world, 20)
    world.network.silence(2, 0, 1)
    fill(world, 20, size=50)
    world.network.cut.clear()
    assert not are_equal(world)
    keys = [b"k%06d" % number for number in range(20)]
    assert world.ask(reader, "mget", keys=keys, r=3)["values"] == [[bytes(50)]] * 20
    world.time.run(0.1)
    assert are_equal(world)
    repairs = [node.metrics.read_repairs_total for node in world.nodes.values()]
    world.ask(reader, "mget", keys=keys, r=3)
    assert [node.metrics.read_repairs_total for node in world.nodes.values()] == repairs


def test_an_order_for_one_partition_compares_that_one_alone() -> None:
    world = World(3, partitions=4)
    world.time.run(1)
    world.network.silence(2, 0, 1)
    fill(world, 100)
    world.network.cut.clear()
    for node in range(3):
        assert world.ask(node, "admin.repair", partition=2)["unreached"] == []
    world.time.run(1)
    heads = [world.keyspace.engine_head(partition) for partition in range(4)]
    mine, missed = copies(world)[0], copies(world)[2]
    assert {key[: len(heads[0])] for key, _ in mine} == set(heads)
    assert missed == [(key, record) for key, record in mine if key.startswith(heads[2])]


@pytest.mark.parametrize("partition", [-1, 4, "2", 1.5, True])
def test_an_order_for_a_partition_that_is_not_there_is_refused(partition: object) -> None:
    error = World(3, partitions=4).ask(0, "admin.repair", partition=partition)["error"]
    assert error["message"] == "partition must be an integer from 0 to 3"
