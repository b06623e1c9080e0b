"""Transfers and clients slow down while a storage engine is behind, and they still finish."""

from random import Random

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.sim.disk import MemoryDisk
from kvbus.testing.convergence import digests_converged
from kvbus_storage import LsmEngine
from tests.sim.support.restarts import start_with
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


KEYS = {"ap": 1000, "cp": 400}
"""Each partition needs several acknowledgements. An AP stream waits for fewer of them than a Raft snapshot."""
SMALL_KEYS = [b"%d" % number for number in range(100)]


def transfer_seconds(monkeypatch, mode, event, rest_seconds):
    """Return the time from the start of the receiver to the end of the transfer."""
    spaces = {"default": Keyspace(name="default", mode=mode)}
    world = settled_world(3 if event == "rebuild" else 2, seed=1, keyspaces=spaces, partitions=2, raft_groups=2)
    client, random = world.client("n1"), Random(1)
    for first in range(0, KEYS[mode], 20):
        client.put_many({b"%d" % (first + at): random.randbytes(8000) for at in range(20)}, raise_on_error=True)
        world.timeline.run(0.05)
    world.timeline.run(1)
    monkeypatch.setattr(LsmEngine, "rest_seconds", rest_seconds)
    if event == "rebuild":
        world.kill("n3")
        start_with(world, "n3", MemoryDisk())
    else:
        world.join("n3")
    world.timeline.run(10, until=lambda: "n3" in world.processes and world.processes["n3"].is_up)
    node, started_at = world.processes["n3"].node, world.timeline.now
    world.timeline.run(120, until=lambda: not (world.is_rebalancing() or node.unready_reasons()))
    seconds = world.timeline.now - started_at
    world.timeline.run(1)
    assert digests_converged(world.digests("default")).ok
    return seconds


@pytest.mark.parametrize("event", ["join", "rebuild"])
@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_transfer_waits_for_a_throttled_receiver_without_timing_out(monkeypatch, mode, event):
    unthrottled_seconds = transfer_seconds(monkeypatch, mode, event, 0.0)
    assert unthrottled_seconds + 3 < transfer_seconds(monkeypatch, mode, event, 0.5) < 40


def write_seconds(monkeypatch, world, behind, through, keys):
    """Return the time for 2 MB of writes to ten ``keys`` while the engines of the nodes ``behind`` have a backlog."""
    slow = [world.processes[name].engine for name in behind]
    monkeypatch.setattr(LsmEngine, "rest_seconds", property(lambda engine: 0.1 * (engine in slow)))
    # A node notices its backlog at a commit.
    for name in behind:
        key = next(key for key in SMALL_KEYS if name in world.owners("default", key))
        world.client(name).put(key, "v")
    client = world.client(through)
    client.put(keys[0], "v")
    world.timeline.run(0.1)
    started_at = world.timeline.now
    for _ in range(20):
        client.put_many(dict.fromkeys(keys, bytes(10_000)), raise_on_error=True)
    seconds = world.timeline.now - started_at
    slow.clear()
    world.timeline.run(0.5)
    assert not any(process.node.pacer.incoming.bytes_per_second for process in world.processes.values())
    return seconds


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_writes_follow_the_backlog_of_other_replicas_but_one_hung_worker_does_not_stop_them(monkeypatch, mode):
    world = settled_world(3, seed=1, keyspaces={"default": Keyspace(name="default", mode=mode)})
    assert write_seconds(monkeypatch, world, [], "n1", SMALL_KEYS[:10]) < 0.2
    assert 0.3 < write_seconds(monkeypatch, world, ["n3"], "n1", SMALL_KEYS[:10]) < 0.7
    assert 2.5 < write_seconds(monkeypatch, world, ["n2", "n3"], "n1", SMALL_KEYS[:10]) < 3.5


def copyset_write_seconds(monkeypatch, mode, behind, written):
    """Return the time for 2 MB of writes to the copyset ``written`` through a healthy node of copyset 0.

    ``behind`` is the number of engines with a backlog in each of the two copysets.
    """
    spaces = {"default": Keyspace(name="default", mode=mode)}
    world = settled_world(6, seed=1, keyspaces=spaces, partitions=4, raft_groups=2, copysets=True)
    copysets = [world.topology.names(group.mask) for group in world.topology.groups]
    slow = [name for names, count in zip(copysets, behind, strict=True) for name in names[:count]]
    keys = [key for key in SMALL_KEYS if world.owners("default", key)[0] in copysets[written]]
    return write_seconds(monkeypatch, world, slow, copysets[0][-1], keys[:10])


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_slow_nodes_do_not_throttle_another_copyset(monkeypatch, mode):
    assert copyset_write_seconds(monkeypatch, mode, (0, 2), written=0) < 0.2


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_slow_nodes_of_different_copysets_are_each_a_minority(monkeypatch, mode):
    assert 0.3 < copyset_write_seconds(monkeypatch, mode, (1, 1), written=0) < 0.7


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_forwarded_writes_follow_the_backlog_of_their_copyset(monkeypatch, mode):
    assert 2.5 < copyset_write_seconds(monkeypatch, mode, (0, 2), written=1) < 3.5


def test_forwarded_cp_write_counts_for_the_replicas_of_its_raft_group(monkeypatch):
    spaces = {"default": Keyspace(name="default", mode="cp")}
    world = settled_world(6, seed=1, keyspaces=spaces, partitions=2, raft_groups=1)
    owners = world.owners("default", b"any")
    outsider = next(name for name in world.processes if name not in owners)
    keys = [key for key in SMALL_KEYS if world.partition_of("default", key) == 1]
    assert 2.5 < write_seconds(monkeypatch, world, owners[:2], outsider, keys[:10]) < 3.5
