"""A cluster recovers from every combination of full disks, load, restart and remedy. This file runs nightly."""

import pytest

from tests.sim.support.full_disk_matrix import CASES, REBUILD_CASES, run_forked

pytestmark = pytest.mark.tier("nightly")


# The child does not use the connection that the other thread of an xdist worker serves.
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("case", CASES + REBUILD_CASES, ids=str)
def test_cluster_recovers_with_exactly_the_acknowledged_data(case):
    run_forked(case)
