"""A cluster recovers from every combination of full disks, load, restart and remedy. This file runs nightly."""

import pytest

from tests.sim.full_disk_matrix import CASES, REBUILD_CASES, run


@pytest.mark.parametrize("case", CASES + REBUILD_CASES, ids=str)
def test_cluster_recovers_with_exactly_the_acknowledged_data(case):
    run(case)
