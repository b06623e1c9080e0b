"""The point-in-time workload passes on a cluster with power cuts, and its checker finds planted bugs."""

from random import Random

import pytest

from kvbus.torture.swarm.point_in_time import ARCHIVED_KEYSPACE, PointInTime
from tests.mutants import planting, point_in_time
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("data")

SECONDS = 18


def verdict_after_faults(seed):
    world = settled_world(3, seed=seed, partitions=4, keyspaces={"archived": ARCHIVED_KEYSPACE}, run_seconds=3)
    workload = PointInTime(world, {}, Random(seed))
    workload.start(world.timeline.now + SECONDS)
    for name in world.names:
        world.timeline.run(SECONDS / 6)
        world.lose_power(name)
        world.timeline.run(SECONDS / 6)
        world.start(name)
    world.timeline.run(3)
    return workload.verdict(clocks_are_right=True)


def test_restores_under_faults_match_the_log():
    verdict = verdict_after_faults(1)
    assert verdict.ok, verdict.reason
    assert verdict.judged > 5


@pytest.mark.parametrize("mutant", point_in_time.MUTANTS, ids=lambda mutant: mutant.name)
def test_checker_finds_a_planted_bug(mutant, monkeypatch):
    monkeypatch.setattr(planting, "install", monkeypatch.setattr)
    mutant.plant()
    assert any(verdict_after_faults(seed).ok is False for seed in range(1, 9))
    assert planting.OWN_ERRORS == []
