"""Tombstone garbage collection. All nodes purge deleted and expired keys together, and no key is resurrected."""

import pytest

from kvbus.core import pacing
from kvbus.ports.engine import EngineSettings
from kvbus.sim.disk import MemoryReadFile
from kvbus.sim.network import BadLine
from kvbus.sim.world import World
from kvbus.store import expiry_spans, time_index
from kvbus_modes.ap.repair import anti_entropy_frames, background, merkle_trees, tombstone_gc, two_rounds
from kvbus_modes.ap.repair.clock_pruning import ClockPruner
from kvbus_modes.ap.repair.hinted_handoff import HintedHandoff
from kvbus_modes.ap.repair.tombstone_gc import TombstoneCollector
from tests.sim.support.node_requests import ask
from tests.sim.support.rebalancing import flush
from tests.sim.support.restarts import restart
from tests.sim.support.tombstones import GRACE_SECONDS, stored
from tests.sim.support.worlds import settled_world

KEYS = [b"k%04d" % number for number in range(200)]


def started(nodes: int = 3, *, repair_seconds: float = 1.0) -> World:
    return settled_world(nodes, tombstone_grace_seconds=GRACE_SECONDS, repair_seconds=repair_seconds, partitions=4)


def write_and_delete(world: World, keys: list[bytes] = KEYS) -> None:
    with world.client("n1") as client:
        for key in keys:
            client.put(key, b"old")
        for key in keys[::2]:
            client.delete(key)
        for key in keys[1::2]:
            client.put(key, b"short", ttl_ms=100)


def waits_for(world: World, name: str) -> list[str]:
    """Return the members that garbage collection on ``name`` is waiting for."""
    prefix = "ap_collection_waits_for_"
    return [key.removeprefix(prefix) for key in world.processes[name].node.stats() if key.startswith(prefix)]


@pytest.mark.parametrize("nodes", [1, 2, 3, 5])
def test_deleted_and_expired_keys_are_purged_everywhere_after_the_grace_period(nodes: int) -> None:
    world = started(nodes)
    write_and_delete(world)
    with world.client("n1") as client:
        client.put(b"lives", b"1")
        client.put(b"lives long", b"1", ttl_ms=3_600_000)
        world.timeline.run(GRACE_SECONDS / 2)
        assert min(stored(world).values()) >= len(KEYS) * min(3, nodes) // nodes // 2
        world.timeline.run(3 * GRACE_SECONDS)
        assert sum(stored(world).values()) == 2 * min(3, nodes)
        found = client.get(KEYS[0])
        assert (found.values, found.ctx) == ([], b"")
        assert client.get(b"lives").values == client.get(b"lives long").values == [b"1"]
    assert sum(process.metrics.collected_keys_total for process in world.processes.values()) == 200 * min(3, nodes)
    assert not any(waits_for(world, name) for name in world.names)


def test_nothing_is_collected_while_a_member_is_down_and_stats_name_it() -> None:
    world = started(5)
    write_and_delete(world)
    before = stored(world)
    world.kill("n4")
    del before["n4"]
    world.timeline.run(5 * GRACE_SECONDS)
    assert stored(world) == before
    assert {name: waits_for(world, name) for name in before} == {name: ["n4"] for name in before}
    world.start("n4")
    world.timeline.run(1)
    with world.client("n4") as client:
        assert not any(client.get(key).values for key in KEYS)
    world.timeline.run(4 * GRACE_SECONDS)
    assert sum(stored(world).values()) == 0
    assert not any(waits_for(world, name) for name in world.names)


@pytest.mark.parametrize("lone", ["n1", "n2", "n3"])
def test_replica_isolated_beyond_the_grace_period_does_not_resurrect_a_value(lone: str) -> None:
    world = started()
    other = next(name for name in world.names if name != lone)
    with world.client(other) as client:
        for key in KEYS:
            client.put(key, b"old")
        world.timeline.run(1)
        world.partition(lone)
        world.timeline.run(3)
        for key in KEYS:
            client.delete(key)
        world.timeline.run(5 * GRACE_SECONDS)
        world.heal()
        for _ in range(100):
            world.timeline.run(0.2)
            assert not any(client.get(key).values for key in KEYS[::20])
        for name in world.names:
            with world.client(name) as beside:
                assert not any(beside.get(key, r=1).values for key in KEYS)
    assert sum(stored(world).values()) == 0


def test_isolated_fallback_node_does_not_resurrect_a_value() -> None:
    world = started(5)
    first, second, third = world.owners("default", b"k")
    fallback, other = (name for name in world.names if name not in (first, second, third))
    world.partition(f"{first},{fallback} | {second},{third},{other}")
    world.timeline.run(3)
    with world.client(first) as client:
        client.put(b"k", b"old")
        world.heal()
        world.partition(fallback)
        world.timeline.run(3)
        client.delete(b"k")
        world.timeline.run(5 * GRACE_SECONDS)
        assert stored(world)[fallback] == 1
        world.heal()
        for _ in range(100):
            world.timeline.run(0.2)
            assert client.get(b"k").values == []
    assert sum(stored(world).values()) == 0


def test_reachable_fallback_node_blocks_the_collection_of_a_key_that_it_holds(monkeypatch) -> None:
    world = started(5)
    first, second, third = world.owners("default", b"k")
    fallback, other = (name for name in world.names if name not in (first, second, third))
    with world.client(first) as client:
        with monkeypatch.context() as stalled:
            stalled.setattr(HintedHandoff, "start_due_tasks", lambda *given: None)
            world.partition(f"{first},{fallback} | {second},{third},{other}")
            world.timeline.run(3)
            client.put(b"k", b"old")
            world.heal()
            world.timeline.run(3)
            client.delete(b"k")
            world.timeline.run(3 * GRACE_SECONDS)
            assert stored(world) == {first: 1, second: 1, third: 1, fallback: 1, other: 0}
        world.timeline.run(3 * GRACE_SECONDS)
    assert sum(stored(world).values()) == 0


def test_only_owners_receive_a_key(monkeypatch) -> None:
    frames, handle = [], TombstoneCollector.handle_request
    monkeypatch.setattr(TombstoneCollector, "handle_request", lambda *given: frames.append(given[3]) or handle(*given))
    world = started(5)
    write_expired(world, 100, b"expired")
    world.timeline.run(3 * GRACE_SECONDS)
    assert sum(stored(world).values()) == 0
    # Each of the two other owners sees each key in two COLLECT frames and one PURGE.
    assert sum(frame.count(b"expired") for frame in frames) == 3 * 2 * 100


def test_collection_finishes_during_continuous_anti_entropy() -> None:
    world = started(repair_seconds=0.1)
    write_and_delete(world, [b"k%05d" % number for number in range(600)])
    for number in range(70):
        with world.client("n2") as client:
            client.put(b"beside%d" % number, b"1")
        world.timeline.run(0.2)
    assert set(stored(world).values()) == {70}


@pytest.mark.parametrize("restart", ["never", "before the collection", "after it"])
def test_dots_of_a_collected_key_are_never_reused(restart: str) -> None:
    world = started()

    def clean_restart() -> None:
        world.stop("n1")
        world.timeline.run(1)
        world.start("n1")
        world.timeline.run(2)

    with world.client("n1") as client, world.client("n2") as beside:
        first, second = client.put(b"k", b"1").ctx, client.put(b"k", b"2").ctx
        client.delete(b"k")
        if restart == "before the collection":
            clean_restart()
        world.timeline.run(3 * GRACE_SECONDS)
        assert set(stored(world).values()) == {0}
        if restart == "after it":
            clean_restart()
        # A client still has the context of the first version. n1 thus learns the first dot, but not the second.
        beside.put(b"k", b"3", ctx=first)
        client.put(b"k", b"4")
        beside.delete(b"k", ctx=second)
        assert client.get(b"k").values == [b"4"]


@pytest.mark.parametrize("deleter", ["n1", "n2", "n3"])
def test_long_delayed_write_does_not_resurrect_a_value(deleter: str) -> None:
    world = started()
    sender, receiver = (name for name in world.names if name != deleter)
    world.rule([(sender, receiver)], BadLine(clog=True))
    with world.client(sender) as client, world.client(deleter) as beside:
        for key in KEYS:
            client.put(key, b"old")
        world.timeline.run(0.1)
        for key in KEYS:
            beside.delete(key)
        world.timeline.run(4 * GRACE_SECONDS)
        world.heal()
        world.timeline.run(5 * GRACE_SECONDS)
        assert not any(client.get(key, r=3).values for key in KEYS)
    assert sum(stored(world).values()) == 0


def write_expired(world: World, count: int, prefix: bytes = b"") -> None:
    with world.client("n1") as client:
        for start in range(0, count, 1000):
            keys = [prefix + b"%d" % number for number in range(start, min(count, start + 1000))]
            client.put_many(dict.fromkeys(keys, b""), ttl_ms=1)


def lag_seconds(world: World, name: str) -> int:
    return world.processes[name].node.stats()["ap_collection_lag_seconds"]


def test_one_collection_removes_any_number_of_keys() -> None:
    world = settled_world(1, tombstone_grace_seconds=60.0, partitions=4)
    write_expired(world, 70_000)
    metrics = world.processes["n1"].metrics
    while not metrics.collected_keys_total:
        world.timeline.run(1)
    world.timeline.run(5)
    assert metrics.collected_keys_total == 70_000


def test_rounds_that_run_out_of_memory_reach_every_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(two_rounds, "_MAX_AGREED_BYTES", 1)
    world = started(1)
    write_expired(world, 1200)
    while not world.processes["n1"].metrics.collected_keys_total:
        world.timeline.run(0.5)
    world.timeline.run(1)
    assert stored(world)["n1"] > 600
    world.timeline.run(10 * GRACE_SECONDS)
    assert stored(world) == {"n1": 0}


def test_only_one_owner_proposes_a_key(monkeypatch: pytest.MonkeyPatch) -> None:
    checked, matches = [], TombstoneCollector._matches
    monkeypatch.setattr(TombstoneCollector, "_matches", lambda *given: checked.append(given[1]) or matches(*given))
    world = settled_world(3, tombstone_grace_seconds=120.0, repair_seconds=10.0, partitions=4)
    write_expired(world, 100)
    for name in world.names:
        world.processes[name].clock.jump_ms(3_600_000)
    world.timeline.run(100)
    assert sum(stored(world).values()) == 0
    # Each of the two other members checks each key in both rounds.
    assert len(checked) == 4 * 100


@pytest.mark.parametrize("bottleneck", ["slow links", "few time slices"])
def test_collection_keeps_up_with_continuous_writes(bottleneck: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # Small batches let a small load stand for a large one.
    monkeypatch.setattr(merkle_trees, "_SLICE_KEYS", 8)
    monkeypatch.setattr(time_index, "_READ_RECORDS", 4)
    monkeypatch.setattr(expiry_spans, "_CHUNK_RECORDS", 4)
    monkeypatch.setattr(tombstone_gc, "_PART_KEYS", 6)
    world = started(repair_seconds=5.0)
    if bottleneck == "slow links":
        world.rule([(one, other) for one in world.names for other in world.names if one != other], BadLine(delay=0.15))
    else:
        # Slices are slow and clients leave no spare time, so the collection depends on its reserved share.
        monkeypatch.setattr(pacing, "SLICE_SECONDS", 0.01)
        monkeypatch.setattr(pacing, "_SPARE_SHARE", 0)
        monkeypatch.setattr(pacing.Pacer, "has_clients", True)
    refused, answered = [], background.BackgroundTasks.on_response

    def note_refusal(tasks, peer, head, *rest):
        if head.flags & anti_entropy_frames.CANNOT_READ:
            refused.append(peer)
        answered(tasks, peer, head, *rest)

    monkeypatch.setattr(background.BackgroundTasks, "on_response", note_refusal)
    for batch in range(100):
        write_expired(world, 50, b"%d " % batch)
        world.timeline.run(1)
    assert max(stored(world).values()) < 2200
    assert not refused


@pytest.mark.parametrize(("lag", "lowest", "highest"), [(300, 0.1, 0.3), (900, 0.95, 1.2)])
def test_only_a_long_backlog_claims_the_largest_share(lag, lowest, highest, monkeypatch) -> None:
    world = settled_world(1, tombstone_grace_seconds=60.0, partitions=4)
    write_expired(world, 500)
    world.kill("n1")
    world.timeline.run(60 + lag)
    reported = []
    monkeypatch.setattr(pacing.Pacer, "set_backlog", lambda *_, amount, lateness: reported.append(lateness))
    world.start("n1")
    world.timeline.run(35)
    assert lowest < max(reported) < highest


def test_persistent_lag_raises_the_share_but_leaves_most_time_to_clients(monkeypatch) -> None:
    world = settled_world(1, tombstone_grace_seconds=20.0, partitions=4)
    head, reported = world.processes["n1"].node.keyspaces["default"].engine_head(0), []
    monkeypatch.setattr(pacing.Pacer, "set_backlog", lambda *_, amount, lateness: reported.append(lateness))
    with monkeypatch.context() as patch:
        patch.setattr(TombstoneCollector, "_overdue", lambda *_: [(head, 150.0)])
        world.timeline.run(180)
        assert max(reported) < 0.2
        world.timeline.run(320)
        assert 0.4 < max(reported) < 0.5
    world.timeline.run(20)
    assert reported[-1] <= 0


def test_purged_record_that_reappears_in_the_index_does_not_count_as_lag(monkeypatch) -> None:
    world = started(1)
    with monkeypatch.context() as patch:
        patch.setattr(time_index.TimeIndex, "earliest_death_ms", lambda *_: 1.0)
        for batch in range(100):
            write_expired(world, 5, b"%d " % batch)
            world.timeline.run(1)
        assert lag_seconds(world, "n1") < 5 * GRACE_SECONDS


def test_lag_grows_while_collection_is_blocked_and_returns_to_zero() -> None:
    world = started()
    world.kill("n3")
    write_expired(world, 100)
    world.timeline.run(30)
    assert 24 <= lag_seconds(world, "n1") <= 30 - GRACE_SECONDS
    world.start("n3")
    world.timeline.run(6 * GRACE_SECONDS)
    assert [lag_seconds(world, name) for name in world.names] == [0, 0, 0]


@pytest.mark.parametrize(("options", "expected"), [({"ttl_ms": 1}, 30), ({"expires_at_ms": 1000}, 34), ({}, 0)])
def test_lag_of_a_blocked_collection_survives_a_restart(options, expected) -> None:
    world = started()
    first, _, third = world.owners("default", b"k")
    world.kill(third)
    assert "error" not in ask(world, first, "put", key=b"k", value=b"v", **options)
    world.timeline.run(30)
    restart(world, first, run_seconds=4)
    assert expected - 2 <= lag_seconds(world, first) <= expected
    assert waits_for(world, first) == ([third] if expected else [])


def test_a_long_first_search_without_garbage_is_no_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_index, "_READ_RECORDS", 1)
    monkeypatch.setattr(expiry_spans, "_CHUNK_RECORDS", 1)
    storage = EngineSettings(memory_bytes=8 << 20, flush_age_s=600.0)
    world = settled_world(
        1, tombstone_grace_seconds=GRACE_SECONDS, partitions=1, repair_cpu_share=0.01, storage=storage
    )
    world.client().put_many(dict.fromkeys(KEYS, b""), raise_on_error=True)
    index = world.processes["n1"].node.modes["ap"].time_index
    index.reset()
    world.timeline.run(6)
    assert index.earliest_death_ms(world.processes["n1"].node.keyspaces["default"].engine_head(0)) == 0
    assert lag_seconds(world, "n1") == 0


def test_collection_after_a_restart_does_not_read_the_live_records(monkeypatch: pytest.MonkeyPatch) -> None:
    world = started(1)
    with world.client() as client:
        client.put_many({b"%d" % number: world.rng.randbytes(1000) for number in range(2000)}, raise_on_error=True)
        flush(world, "n1")
        # A compaction would also read the records, so it must be over before the measurement.
        world.processes["n1"].engine.compact()
        world.timeline.run(30)
        client.delete_many([b"1", b"2", b"3"])
    flush(world, "n1")
    world.timeline.run(1)
    world.kill("n1")
    world.start("n1")
    # The trees of clock pruning read all records, independently of the collection.
    monkeypatch.setattr(ClockPruner, "_idle_work", lambda *given: None)
    sizes, read = [], MemoryReadFile.read
    monkeypatch.setattr(MemoryReadFile, "read", lambda *given: sizes.append(given[2]) or read(*given))
    world.timeline.run(3 * GRACE_SECONDS)
    assert 0 < sum(sizes) < 100_000
    assert stored(world) == {"n1": 1997}


def test_a_timeout_in_the_first_round_keeps_the_parts_that_were_agreed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_index, "_READ_RECORDS", 32)
    monkeypatch.setattr(tombstone_gc, "_PART_KEYS", 32)
    handle = TombstoneCollector.handle_request
    monkeypatch.setattr(TombstoneCollector, "handle_request", lambda *given: b"zzz" in given[3] or handle(*given))
    world = settled_world(3, tombstone_grace_seconds=GRACE_SECONDS, partitions=1)
    write_expired(world, 200)
    write_expired(world, 1, b"zzz")
    world.timeline.run(4 * GRACE_SECONDS)
    assert 0 < max(stored(world).values()) < 100
