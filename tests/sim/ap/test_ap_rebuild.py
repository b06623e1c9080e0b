"""Rebuilding of AP replicas after a data directory was emptied or restored.

The node is accepted under its old name, and it reports no key as absent until its rebuild has finished.
"""

from contextlib import suppress

import pytest

from kvbus.errors import ClientError, NoQuorum, RequestTimeout, ShuttingDown
from kvbus_modes.ap.repair.background import PeerCannotServe
from kvbus_modes.ap.repair.reconciliation import Reconciler
from tests.sim.support.flushed import KEYS, flushed, value_of
from tests.sim.support.rebuilds import wait_until_ready
from tests.sim.support.restarts import emptied, restart
from tests.sim.support.worlds import settled_world


@pytest.mark.parametrize("name", ["n1", "n3"])
def test_emptied_node_never_reports_keys_as_absent_and_is_rebuilt_soon(name: str) -> None:
    world = flushed(3)
    emptied(world, name)
    other = next(other for other in world.names if other != name)
    process, ticks = world.processes[name], 0
    with world.client(name, deadline_ms=500) as client, world.client(other, deadline_ms=500) as beside:
        while ticks < 300 and (process.node.stats()["ap_filling"] or not process.assembly.handshake.joined):
            ticks += 1
            for asked in (client, beside):
                for key in KEYS[ticks % 7 :: 29]:
                    try:
                        assert asked.get(key).values == [value_of(key)]
                    except ShuttingDown, NoQuorum:
                        assert asked is client
            world.timeline.run(0.01)
        assert 0 < ticks < 300
        assert not process.assembly.handshake.is_rebuilding
        for other in world.names:
            if other != name:
                world.kill(other)
        world.timeline.run(3)
        assert all(client.get(key).values == [value_of(key)] for key in KEYS)


def test_unfinished_rebuild_persists_across_restarts() -> None:
    world = flushed(3)
    world.kill("n2")
    emptied(world, "n1")
    world.timeline.run(5)
    assert world.processes["n1"].node.stats()["ap_filling"]
    restart(world, "n1")
    assert world.processes["n1"].node.stats()["ap_filling"]
    world.kill("n3")
    world.timeline.run(3)
    with world.client("n1", deadline_ms=500) as client:
        with pytest.raises(ClientError):
            client.get(KEYS[0])
        with pytest.raises(ClientError):
            list(client.scan())
        assert client.put(b"new", b"v").degraded
    world.start("n3")
    world.start("n2")
    world.timeline.run(10)
    assert not world.processes["n1"].node.stats()["ap_filling"]


def test_superseded_data_directory_is_rebuilt() -> None:
    world = flushed(3)
    own = emptied(world, "n1")
    world.timeline.run(5)
    world.kill("n1")
    world.processes["n1"].disk = own
    world.start("n1")
    world.timeline.run(5)
    assert world.processes["n1"].node.is_ready()
    assert world.processes["n1"].assembly.handshake.rebuilt_in
    assert world.digests("default")["n1"] == world.digests("default")["n2"]


def test_rebuilt_node_does_not_rebuild_again_after_reconnecting() -> None:
    world = flushed(3)
    emptied(world, "n1")
    world.timeline.run(10)
    assert not world.processes["n1"].node.stats()["ap_filling"]
    world.kill("n3")
    world.partition("n1 | n2")
    world.timeline.run(3)
    world.heal()
    world.timeline.run(30)
    assert not world.processes["n1"].node.stats()["ap_filling"]


def test_full_disk_does_not_end_the_rebuild() -> None:
    world = flushed(3)
    emptied(world, "n1")
    disk = world.processes["n1"].disk
    disk.capacity_bytes = sum(len(file.data) for file in disk.files.values())
    world.timeline.run(30)
    assert world.processes["n1"].node.stats()["ap_filling"]
    sent = sum(world.processes[name].node.stats()["ap_repaired_keys_total"] for name in world.names)
    assert sent < 100 * len(KEYS), "the same records are sent over and over"
    disk.capacity_bytes = None
    world.timeline.run(30)
    assert not world.processes["n1"].node.stats()["ap_filling"]


@pytest.mark.parametrize("starts_alone", [0, 1])
def test_restored_backup_never_reports_keys_as_absent_and_catches_up(starts_alone: int) -> None:
    world = flushed(3)
    process = world.processes["n1"]
    world.stop("n1")
    world.timeline.run(10)
    backup = process.disk.kill()
    world.start("n1")
    world.settle()
    with world.client("n2") as client:
        client.put(b"later", b"1", w=3)
    world.stop("n1")
    world.timeline.run(10)
    process.disk, backup.stamped = backup, "restored"
    for _ in range(starts_alone):
        world.partition("n1 | n2,n3")
        world.start("n1")
        world.timeline.run(1)
        world.kill("n1")
        world.heal()
    world.start("n1")
    shake = process.assembly.handshake
    with world.client("n1", deadline_ms=500) as client:
        world.timeline.run(5, until=lambda: shake.copy_of == 0)
        assert shake.is_rebuilding
        ticks = 0
        while ticks < 300 and shake.is_rebuilding:
            ticks += 1
            with suppress(NoQuorum):
                assert client.get(b"later", r=1).values == [b"1"]
            world.timeline.run(0.01)
        assert ticks < 300
        assert client.get(b"later", r=1).values == [b"1"]


def test_up_to_date_copies_of_all_data_directories_need_no_rebuild() -> None:
    world = flushed(3)
    for name in world.names:
        world.stop(name)
    world.timeline.run(10)
    for name in world.names:
        world.processes[name].disk.stamped = "moved"
        world.start(name)
    world.settle()
    assert not any(process.assembly.handshake.is_rebuilding for process in world.processes.values())


def test_rebuild_sends_each_key_once_and_uses_both_peers() -> None:
    # The peer whose link comes up first has a head start. With this seed, both links come up together.
    world = settled_world(3, seed=3, partitions=8)
    with world.client("n1") as client:
        for first in range(0, 24_000, 1000):
            client.put_many([(b"%06d" % number, b"") for number in range(first, first + 1000)])
    world.timeline.run(20.0)
    before = {name: process.metrics.merkle_keys_repaired_total for name, process in world.processes.items()}
    emptied(world, "n2")
    process = world.processes["n2"]
    world.timeline.run(30.0, until=lambda: process.assembly.handshake.is_rebuilding)
    with world.client("n1") as client:
        client.put_many([(b"%06d" % number, b"new") for number in range(0, 24_000, 100)])
    world.timeline.run(30.0, until=lambda: not process.assembly.handshake.is_rebuilding)
    assert not process.assembly.handshake.is_rebuilding
    assert sum(1 for _ in process.engine.scan(b"", b"\xff" * 40)) == 24_000
    sent = [world.processes[name].metrics.merkle_keys_repaired_total - before[name] for name in ("n1", "n3")]
    assert min(sent) > 6000
    assert sum(sent) < 26_000


@pytest.mark.parametrize("coordinator", ["n1", "n3"])
def test_rebuilding_replica_does_not_count_for_a_delete_without_a_context(coordinator: str) -> None:
    world = settled_world(3, partitions=1)
    world.stop("n3")
    with world.client("n1") as client:
        client.put(b"session", b"logged in", w=2)
    world.stop("n2")
    emptied(world, "n1")
    world.start("n3")
    world.timeline.run(5)
    assert world.processes["n1"].node.stats()["ap_filling"]
    with world.client(coordinator, deadline_ms=500) as client:
        client.put(b"other", b"1", w=2)
        with pytest.raises(RequestTimeout, match="being rebuilt"):
            client.delete(b"session", w=2)
        assert client.delete(b"other").degraded
        world.stop("n3" if coordinator == "n1" else "n1")
        world.timeline.run(5)
        assert client.delete(b"other").degraded


def test_partition_whose_stream_was_refused_is_still_sent_only_once(monkeypatch) -> None:
    world, stream, refused = flushed(3), Reconciler.stream_if_empty, []

    def refuse_once(self, peer, keyspace, partition):
        # A peer refuses all requests until the emptied node has its topology.
        if partition not in refused:
            refused.append(partition)
            raise PeerCannotServe
        return (yield from stream(self, peer, keyspace, partition))

    monkeypatch.setattr(Reconciler, "stream_if_empty", refuse_once)
    emptied(world, "n1")
    wait_until_ready(world, "n1")
    assert sum(world.processes[name].metrics.merkle_keys_repaired_total for name in ("n2", "n3")) == len(KEYS)
