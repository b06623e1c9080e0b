"""A snapshot transfer finishes although more is written meanwhile than the Raft log budget holds."""

import pytest

from kvbus.sim.disk import MemoryDisk
from kvbus.sim.network import BadLine
from kvbus_modes.cp.raft import snapshots
from kvbus_modes.cp.rebalancing.rebalancer import CpRebalancer
from tests.sim.support.raft_logs import limit_logs
from tests.sim.support.rebalancing import VALUES, assert_replicas_have, cluster, leave, replicas_of, roles, wait_for

pytestmark = pytest.mark.tier("nightly")


BUDGET_BYTES = 50_000
SLOW = 0.1
"""A share of a core at which a transfer is slower than the writes."""
HOT = dict(list(VALUES.items())[:10])


@pytest.fixture(autouse=True)
def small_budget(monkeypatch):
    limit_logs(monkeypatch, BUDGET_BYTES)
    monkeypatch.setattr(snapshots, "_PART_BYTES", 4000)
    monkeypatch.setattr(snapshots, "_FAST_PART_SCALE", 1)


def write_until(world, near, condition, seconds=20):
    """Write 100 KB per second until ``condition`` holds, and return whether it does."""
    end = world.timeline.now + seconds
    with world.client(near) as client:
        while not condition() and world.timeline.now < end:
            client.put_many(HOT, raise_on_error=True)
            world.timeline.run(0.1)
    return condition()


def test_a_replica_moves_under_writes():
    world = cluster("cp", repair_cpu_share=SLOW)
    (leader, _, source), _ = roles(world)
    leave(world, source)
    assert write_until(world, leader, lambda: not world.is_rebalancing())
    assert_replicas_have(world, VALUES)


def test_an_emptied_follower_is_rebuilt_under_writes():
    world = cluster("cp", 3)
    leader, _, emptied = world.owners("default", b"any")
    world.kill(emptied)
    world.processes[emptied].disk = MemoryDisk()
    world.timeline.run(16)
    world.rule([(leader, emptied)], BadLine(delay=0.03))
    world.start(emptied)
    assert write_until(world, leader, lambda: replicas_of(world, emptied).is_voter(0))
    assert_replicas_have(world, VALUES)


def test_a_source_returns_to_its_budget_when_the_target_dies():
    world = cluster("cp", repair_cpu_share=SLOW)
    (leader, _, source), target = roles(world)
    leave(world, source)
    log = replicas_of(world, source).groups[0].log
    assert write_until(world, leader, lambda: log.size_bytes > 3 * BUDGET_BYTES)
    world.kill(target)
    assert write_until(world, leader, lambda: log.size_bytes <= BUDGET_BYTES)


def test_a_target_that_waits_for_its_takeover_stays_within_the_budget(monkeypatch):
    monkeypatch.setattr(CpRebalancer, "has_copied", lambda *given: False)
    world = cluster("cp")
    (leader, _, source), target = roles(world)
    leave(world, source)
    transfer_target = replicas_of(world, target).rebalancer.target
    wait_for(world, lambda: transfer_target.has_copied(0))
    write_until(world, leader, lambda: False, 3)
    world.timeline.run(1)
    assert transfer_target.transfers[0].log.size_bytes <= BUDGET_BYTES
