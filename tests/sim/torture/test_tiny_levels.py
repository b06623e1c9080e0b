"""A swarm plan with ``tiny_levels`` reaches the tiered compactions of the LSM engine."""

from kvbus.torture.plan import BOTH_MODES, SWARM, Plan
from tests.sim.support.tiered_seeds import run_and_count


def test_tiny_levels_reach_the_tiers():
    plan = Plan(seed=1, theme=SWARM, mode=BOTH_MODES, nodes=3, seconds=10.0, tiny_levels=True)
    result, merges = run_and_count(plan)
    assert result.failed() == []
    assert merges["into the base"]
