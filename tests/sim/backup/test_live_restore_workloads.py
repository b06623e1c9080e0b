"""The workloads that restore beside applications pass with power cuts, and their checkers find planted bugs."""

from math import inf
from random import Random

import pytest

from kvbus.torture.swarm.live_restores.copies import PlainRestores
from kvbus.torture.swarm.live_restores.tenants import TENANTS_KEYSPACE, TenantRestore
from tests.mutants import live_restores, planting
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("data")

SECONDS = 12


def run(kind, seed, nodes=1):
    """Return the verdict and the trace hash of one workload. Each of several nodes loses power once."""
    world = settled_world(nodes, seed=seed, partitions=2, keyspaces={"tenants": TENANTS_KEYSPACE}, grows=True)
    rng, end = Random(seed), world.timeline.now + SECONDS
    workload = TenantRestore(world, rng, end) if kind == "tenant" else PlainRestores(world, rng, kind, end)
    for name in world.names if nodes > 1 else ():
        world.timeline.run(SECONDS / nodes - 1)
        world.lose_power(name)
        world.timeline.run(1)
        world.start(name)
    world.timeline.run(end + 3 - world.timeline.now)
    workload.finish()
    workload.read_all()
    options = {"clocks_are_right": True} if kind == "tenant" else {"ap_writes_after": -inf}
    return workload.verdict(**options), world.trace.hexdigest()


@pytest.mark.parametrize("kind", ["tenant", "cp", "ap"])
def test_restores_under_faults_keep_acknowledged_writes(kind):
    verdict, _ = run(kind, 1, nodes=3)
    assert verdict.ok, verdict.reason
    assert verdict.judged > 10


def test_seed_determines_a_run_of_asyncio_programs():
    assert run("tenant", 1) == run("tenant", 1)


@pytest.mark.parametrize(
    ("name", "kind", "reason"),
    [
        ("leader-ignores-fence", "tenant", "is lost"),
        ("write-outlives-fence", "tenant", "is lost"),
        ("write-outlives-fence", "ap", "is lost"),
        ("emptiness-checked-once", "cp", "is lost"),
        ("emptiness-checked-once", "ap", "is lost"),
        ("fence-holds-all-tenants", "tenant", "another tenant's restore"),
    ],
)
def test_checker_finds_a_planted_bug(name, kind, reason, monkeypatch):
    monkeypatch.setattr(planting, "install", monkeypatch.setattr)
    next(each for each in live_restores.MUTANTS if each.name == name).plant()
    assert any(reason in run(kind, seed)[0].reason for seed in range(1, 9))
    assert planting.OWN_ERRORS == []
