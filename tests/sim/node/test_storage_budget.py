"""Transfers and clients slow down while a storage engine is behind, and they still finish."""

from random import Random

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.sim.disk import MemoryDisk
from kvbus.testing.convergence import digests_converged
from kvbus_storage import LsmEngine
from tests.sim.restarts import start_with
from tests.sim.worlds import settled_world

KEYS = {"ap": 1000, "cp": 400}
"""Each partition needs several acknowledgements. An AP stream waits for fewer of them than a Raft snapshot."""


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


def write_seconds(monkeypatch, mode, behind, rest_seconds):
    """Return the time for 2 MB of writes through n1 while the engines of the nodes ``behind`` have a backlog."""
    world = settled_world(3, seed=1, keyspaces={"default": Keyspace(name="default", mode=mode)})
    slow = [world.processes[name].engine for name in behind]
    monkeypatch.setattr(LsmEngine, "rest_seconds", property(lambda engine: rest_seconds * (engine in slow)))
    client = world.client("n1")
    client.put("first", "v")
    world.timeline.run(0.1)
    started_at = world.timeline.now
    for batch in range(20):
        client.put_many({f"{batch}/{at}": bytes(10_000) for at in range(10)}, raise_on_error=True)
    seconds = world.timeline.now - started_at
    slow.clear()
    world.timeline.run(0.5)
    assert not any(process.node.pacer.incoming.bytes_per_second for process in world.processes.values())
    return seconds


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_writes_follow_the_backlog_of_other_replicas_but_one_hung_worker_does_not_stop_them(monkeypatch, mode):
    assert write_seconds(monkeypatch, mode, [], 0.1) < 0.2
    assert 0.3 < write_seconds(monkeypatch, mode, ["n3"], 0.1) < 0.7
    assert 2.5 < write_seconds(monkeypatch, mode, ["n2", "n3"], 0.1) < 3.5
