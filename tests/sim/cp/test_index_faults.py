"""The index workload passes on a cluster with crashes and a network partition, and its checker finds planted bugs."""

from random import Random

import pytest

from kvbus.torture.swarm.indexes import INDEXED_KEYSPACE, IndexedTickets
from tests.mutants import indexes, planting
from tests.sim.support.worlds import settled_world

RATE, SECONDS = 25, 16


def verdict_after_faults(seed):
    world = settled_world(4, seed=seed, partitions=4, keyspaces={"indexed": INDEXED_KEYSPACE}, run_seconds=3)
    workload = IndexedTickets(world, {}, Random(seed), RATE)
    workload.start(world.timeline.now + SECONDS)
    world.timeline.run(1)
    for name in world.names[:3]:
        world.timeline.run(SECONDS / 8)
        world.lose_power(name)
        world.timeline.run(SECONDS / 8)
        world.start(name)
    world.partition("n1")
    world.timeline.run(SECONDS / 4)
    world.heal()
    world.timeline.run(5)
    return workload.verdict()


@pytest.mark.parametrize("seed", [1, 2])
def test_queries_return_the_matching_records_during_faults(seed):
    verdict = verdict_after_faults(seed)
    assert verdict.ok, verdict.reason
    assert verdict.judged > RATE * SECONDS / 8


@pytest.mark.parametrize("mutant", indexes.MUTANTS, ids=lambda mutant: mutant.name)
def test_checker_finds_a_planted_bug(mutant, monkeypatch):
    monkeypatch.setattr(planting, "install", monkeypatch.setattr)
    mutant.plant()
    assert verdict_after_faults(1).ok is False
    assert planting.OWN_ERRORS == []
