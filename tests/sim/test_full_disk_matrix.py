"""A cluster recovers from every combination of full disks, load, restart and remedy.

A seeded sample runs for every change, and the other cases run nightly.
"""

from random import Random

import pytest

from tests.sim.full_disk_matrix import CASES, REMEDIES, run

SAMPLE = [Random(remedy).choice([case for case in CASES if case.remedy == remedy]) for remedy in REMEDIES]


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=() if case in SAMPLE else pytest.mark.slow) for case in CASES], ids=str
)
def test_cluster_recovers_with_exactly_the_acknowledged_data(case):
    run(case)
