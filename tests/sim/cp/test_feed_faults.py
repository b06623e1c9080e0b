"""The feed workload passes on a cluster with crashes and a network partition, and its checker finds planted bugs."""

from random import Random

import pytest

from kvbus.torture.swarm.feed import FEED_KEYSPACE, Feed
from tests.mutants import feeds, planting
from tests.sim.support.worlds import settled_world

RATE, SECONDS = 15, 24


def verdict_after_faults(seed):
    world = settled_world(3, seed=seed, partitions=4, keyspaces={"feed": FEED_KEYSPACE}, run_seconds=3)
    feed = Feed(world, {}, Random(seed), RATE)
    feed.start(world.timeline.now + SECONDS)
    for name in world.names:
        world.timeline.run(SECONDS / 8)
        world.lose_power(name)
        world.timeline.run(SECONDS / 8)
        world.start(name)
    world.partition("n1")
    world.timeline.run(SECONDS / 4)
    world.heal()
    world.timeline.run(5)
    return feed.verdict(clocks_are_right=True)


@pytest.mark.parametrize("seed", [1, 2])
def test_consumers_that_crash_receive_every_change_once(seed):
    verdict = verdict_after_faults(seed)
    assert verdict.ok, verdict.reason
    assert verdict.judged > RATE * SECONDS / 2


@pytest.mark.parametrize("mutant", feeds.MUTANTS, ids=lambda mutant: mutant.name)
def test_checker_finds_a_planted_bug(mutant, monkeypatch):
    monkeypatch.setattr(planting, "install", monkeypatch.setattr)
    mutant.plant()
    assert any(verdict_after_faults(seed).ok is False for seed in range(1, 6))
    assert planting.OWN_ERRORS == []
