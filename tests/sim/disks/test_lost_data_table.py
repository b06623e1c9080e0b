"""Every combination of fates of a Raft group's replicas keeps the four invariants of lost data."""

import pytest

from tests.sim.lost_data_table import CASES, case_id, run_case


@pytest.mark.parametrize("case", CASES, ids=case_id)
def test_loss_is_neither_hidden_nor_made_worse(case):
    run_case(*case)
