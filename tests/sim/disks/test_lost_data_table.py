"""Every combination of fates of a partition's replicas keeps the four invariants of lost data."""

import pytest

from tests.sim.support import lost_data_commands
from tests.sim.support.lost_data_table import CASES, case_id, run_case

pytestmark = pytest.mark.tier("nightly")


@pytest.mark.parametrize("case", CASES, ids=case_id)
def test_loss_is_neither_hidden_nor_made_worse(case):
    run_case(*case)


@pytest.mark.parametrize("case", lost_data_commands.CASES, ids=lost_data_commands.case_id)
def test_no_command_makes_a_loss_worse_in_any_kind_of_cluster(case):
    lost_data_commands.run_case(*case)
