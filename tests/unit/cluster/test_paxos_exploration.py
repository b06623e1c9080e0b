"""Paxos chooses at most one document in every run of three voters and two proposers, up to a bound."""

import pytest

from tests.unit.cluster.paxos_explorer import Explorer
from tests.unit.cluster.stepped_paxos import first_document, second_document


@pytest.mark.parametrize(
    ("document", "rounds", "restarts"),
    [
        (second_document, 2, 1),
        pytest.param(first_document, 2, 2, marks=pytest.mark.slow),
        pytest.param(second_document, 2, 2, marks=pytest.mark.slow),
        pytest.param(first_document, 3, 0, marks=pytest.mark.slow),
        pytest.param(second_document, 3, 1, marks=[pytest.mark.slow, pytest.mark.timeout(900)]),
    ],
)
def test_every_run_chooses_at_most_one_document(document, rounds, restarts):
    explorer = Explorer(document())
    explorer.explore(rounds=rounds, restarts=restarts)
    # Each start of each proposer requests another change, and each of them wins in some run.
    assert len(explorer.chosen_weights) == 2 * (restarts + 1)
