"""Sequences of routine procedures finish unattended, keep every write and report no loss."""

import pytest

from tests.sim.support.routine_procedures import failure_of

pytestmark = pytest.mark.tier("nightly")


# These seeds replace disks in quick succession or beside a dead member, or let a witness lead a sole owner.
RARE_SEEDS = [47, 73, 131, 145, 152, 165, 208, 256, 262]


@pytest.mark.parametrize("seed", [*range(1, 31), *RARE_SEEDS])
def test_routine_procedures_trip_no_guard(seed):
    assert failure_of(seed) == ""
