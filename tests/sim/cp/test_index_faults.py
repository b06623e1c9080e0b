"""Indexes stay complete during faults, and the checker of the index workload finds planted bugs."""

from random import Random

import pytest

from kvbus.cluster.membership import DOCUMENT
from kvbus.torture.swarm.indexes import INDEXED_KEYSPACE, IndexedTickets
from tests.mutants import indexes, planting
from tests.sim.support.indexes import add_index, rows, tickets
from tests.sim.support.rebalancing import cluster, finish, leave, replicas_of, roles, wait_for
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


def test_target_of_a_move_that_learns_of_a_keyspace_late_has_its_entries(monkeypatch):
    def step_without_documents(tick, out):
        step(tick.replace(frames=[(peer, frame) for peer, frame in tick.frames if frame[0] != DOCUMENT]), out)

    world, records = cluster("cp"), tickets(20)
    owners, target = roles(world)
    client, node = world.client(owners[1]), world.processes[target].node
    step = node.step
    add_index(client)
    world.timeline.run(2)
    leave(world, owners[0])
    wait_for(world, lambda: replicas_of(world, target).rebalancer.target.transfers)
    with monkeypatch.context() as patch:
        patch.setattr(node, "step", step_without_documents)
        client.admin("keyspace", {"name": "new", "mode": "cp"})
        add_index(client, keyspace="new")
        client.put_many(records, keyspace="new")
        world.timeline.run(1)
        assert "new" not in node.keyspaces
        assert replicas_of(world, target).rebalancer.target.transfers
    finish(world)
    world.timeline.run(2)
    assert rows(world.client(target), keyspace="new") == [*records.items()]
