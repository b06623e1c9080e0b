"""Anti-entropy reconciles replicas that missed writes, with traffic proportional to their differences."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from kvbus.core.types import NodeIndex
from kvbus.errors import PeerProtocolError
from kvbus_modes.ap import frames
from kvbus_modes.ap.repair import anti_entropy_frames, merkle_trees
from tests.sim.support.bench import Bench, cut_off
from tests.sim.support.repairs import are_equal, copies, fill, repair
from tests.sim.support.worlds import settled_world


@pytest.mark.parametrize("lone", range(3))
def test_replicas_converge_soon_after_a_network_partition_heals(lone: int) -> None:
    world = Bench(3)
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


def test_periodic_anti_entropy_finds_writes_missed_while_links_stayed_up() -> None:
    world = Bench(3)
    world.time.run(1)
    world.network.silence(2, 0, 1)
    fill(world, 50)
    world.network.cut.clear()
    world.time.run(5)
    assert not are_equal(world)
    repair(world)
    world.time.run(5)
    assert are_equal(world)


def test_one_changed_key_causes_little_traffic_and_equal_replicas_are_not_rescanned() -> None:
    world = Bench(3, partitions=4)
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


def test_comparison_of_a_small_partition_sends_no_large_frame():
    """On a narrow link, the requests behind such a frame would wait for it."""
    world, sizes = Bench(3, partitions=4), []
    fill(world, 100)
    world.network.silence(2, 0, 1)
    world.ask(0, "put", key=b"k000007", value=b"new")
    world.network.cut.clear()
    world.network.tap = lambda way, found: sizes.extend(map(len, found))
    repair(world)
    world.time.run(20)
    assert are_equal(world)
    assert max(sizes) < 1000


@pytest.mark.parametrize("count", [0, 1, 16, 17, 18, 1024])
@pytest.mark.parametrize("present", [0, 1, 1007, 1008, 1024])
def test_sums_of_buckets_are_read_in_both_forms(count, present):
    values = [0] * max(0, count - present) + list(range(1, min(count, present) + 1))
    full, sparse = anti_entropy_frames.numbers(values), anti_entropy_frames.sparse_sums(values)
    assert len(sparse) <= len(full)
    for encoded in (full, sparse):
        assert list(anti_entropy_frames.decode_sums(encoded, count)) == values
        with pytest.raises(PeerProtocolError):
            anti_entropy_frames.decode_sums(encoded + b"\1" * 8 * (count + 1), count)


def watch_scans(node: Any, reads: list[bytes]) -> None:
    replica = node.modes["ap"]._replica
    scan = replica.scan

    def noted(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        reads.append(start)
        found: Iterator[tuple[bytes, bytes]] = scan(start, end)
        return found

    replica.scan = noted


def test_restarted_node_receives_all_missed_writes() -> None:
    world = Bench(3)
    world.crash(2)
    fill(world, 2000)
    world.start(2)
    world.time.run(10)
    assert are_equal(world)
    keys = [b"k%06d" % number for number in range(1000)]
    assert all(world.ask(2, "mget", keys=keys, r=1)["values"])


def test_records_longer_than_a_frame_arrive_in_parts() -> None:
    world = Bench(3, partitions=1)
    cut_off(world, 1, False)
    fill(world, 1000, size=10_000)
    cut_off(world, 1, True)
    world.time.run(10)
    assert are_equal(world)


def test_exchange_with_an_unresponsive_node_restarts() -> None:
    world = Bench(3)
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


def test_interrupted_exchange_leaves_no_stale_merkle_tree(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merkle_trees, "_SLICE_KEYS", 16)
    world = Bench(3, partitions=1)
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
def test_hints_are_replayed_as_soon_as_the_owner_reconnects() -> None:
    world = Bench(3)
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


def test_hints_are_replayed_when_a_congested_link_drains() -> None:
    world = Bench(3)
    links = world.nodes[0].links
    links.sent(NodeIndex(2), world.time.now, 65 << 20)
    fill(world, 10)
    assert world.nodes[0].stats()["ap_pending_hints"] == 10
    links.record_write_ack(NodeIndex(2), 0)
    repair(world)
    world.time.run(1)
    assert world.nodes[0].stats()["ap_pending_hints"] == 0
    assert are_equal(world)


@pytest.mark.usefixtures("no_anti_entropy")
@pytest.mark.parametrize("seed", range(4))
def test_owners_that_reconnect_one_by_one_receive_all_missed_writes(seed: int) -> None:
    world = settled_world(3, seed=seed, partitions=4)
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
def test_read_repair_updates_a_stale_replica(reader: int) -> None:
    world = Bench(3)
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


def test_repair_request_for_one_partition_repairs_only_that_partition() -> None:
    world = Bench(3, partitions=4)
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
def test_repair_request_for_an_invalid_partition_is_rejected(partition: object) -> None:
    error = Bench(3, partitions=4).ask(0, "admin.repair", partition=partition)["error"]
    assert error["message"] == "partition must be an integer from 0 to 3"
