"""Background work runs at full speed on an idle node, yields to clients, and stays within ``cpu_share``."""

import pytest

from kvbus.consensus import log
from kvbus.core.keyspace import Keyspace
from kvbus.core.pacing import SLICE_SECONDS
from kvbus_modes.ap.repair import merkle_trees, partition_streaming
from kvbus_modes.cp.raft import snapshots
from tests.sim.support.restarts import emptied
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


VALUES = {b"%d" % number: bytes(1100) for number in range(1600)}


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    """Make each copy of ``VALUES`` take 400 slices."""
    monkeypatch.setattr(merkle_trees, "_SLICE_KEYS", 4)
    monkeypatch.setattr(partition_streaming, "_PAGE_KEYS", 2)
    monkeypatch.setattr(snapshots, "_PART_KEYS", 4)
    monkeypatch.setattr(snapshots, "_PART_BYTES", 4400)
    monkeypatch.setattr(log, "_MIN_TRIM_ENTRIES", 1)


def loaded(mode, nodes, share):
    spaces = {"default": Keyspace(name="default", mode=mode, n=3)}
    world = settled_world(nodes, seed=1, keyspaces=spaces, partitions=1, raft_groups=1, repair_cpu_share=share)
    world.client("n1").put_many(VALUES, raise_on_error=True)
    world.timeline.run(8)
    return world


def seconds_until(world, is_done, readers):
    """Return the virtual time until ``is_done``. Meanwhile, each node in ``readers`` serves 50 gets per second."""
    clients, start = [world.client(name) for name in readers], world.timeline.now
    while not is_done():
        assert world.timeline.now < start + 60
        for client in clients:
            assert client.get(b"7").value == VALUES[b"7"]
        world.timeline.run(0.02)
    return world.timeline.now - start


def move_seconds(mode, *, is_busy=False, share=1.0):
    world = loaded(mode, 4, share)
    owners = world.owners("default", b"any")
    world.change_members("admin.leave", {"name": owners[0]})
    world.timeline.run(5, until=world.is_rebalancing)
    return seconds_until(world, lambda: not world.is_rebalancing(), owners * is_busy)


def rebuild_seconds(mode, *, is_busy=False, share=1.0):
    world = loaded(mode, 3, share)
    emptied(world, "n3")
    return seconds_until(world, world.processes["n3"].node.is_ready, ["n1", "n2"] * is_busy)


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("seconds", [move_seconds, rebuild_seconds])
def test_background_work_follows_the_load_and_the_setting(seconds, mode):
    idle, busy, limited = seconds(mode), seconds(mode, is_busy=True), seconds(mode, share=0.1)
    # Fixed pauses of 20 ms would take 8 s for the 400 slices.
    assert idle < 4
    assert idle + 0.5 < busy < 3 * idle
    assert limited > 400 * 2 * SLICE_SECONDS / 0.1


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_the_removal_of_a_moved_replica_stays_within_the_share(mode, monkeypatch):
    # A node needs this much CPU time to read a key, purge it and commit the purge.
    key_seconds, share = 40e-6, 0.25
    world = loaded(mode, 4, share)
    source = world.owners("default", b"any")[0]
    engine, purges = world.processes[source].node.engine, []
    purge = type(engine).purge

    def recording_purge(self, keys):
        if self is engine and len(keys) > 100:
            purges.append((world.timeline.now, len(keys)))
        return purge(self, keys)

    monkeypatch.setattr(type(engine), "purge", recording_purge)
    world.change_members("admin.leave", {"name": source})
    world.timeline.run(60, until=lambda: len(purges) >= 12)
    times, counts = zip(*purges, strict=True)
    assert sum(counts[:-1]) * key_seconds / (times[-1] - times[0]) < share
