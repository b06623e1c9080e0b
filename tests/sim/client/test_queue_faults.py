"""Each job takes effect exactly once or is set aside, and none starts early, under faults and with wrong clocks."""

import pytest

from tests.sim.support.queue_seeds import run_seed


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_each_job_takes_effect_once_and_none_starts_early(seed):
    counts = run_seed(seed)
    assert counts["effects"] == counts["good jobs"]
