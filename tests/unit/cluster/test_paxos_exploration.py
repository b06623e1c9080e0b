"""Paxos chooses at most one document in every run of three voters and two proposers, up to a bound."""

import pytest

from kvbus.cluster.paxos import Paxos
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


@pytest.mark.slow
def test_emptied_voter_and_diverged_voter_let_no_second_document_be_chosen():
    explorer = Explorer(second_document())
    explorer.explore(rounds=2, restarts=0, emptied=(0, 1, 2), diverging=(0, 1, 2))
    assert len(explorer.chosen_weights) == 4


@pytest.mark.slow
def test_explorer_finds_a_second_document_if_a_diverged_voter_hides_its_vote(monkeypatch):
    monkeypatch.setattr(Paxos, "last_vote_epoch", lambda paxos: second_document().epoch)
    with pytest.raises(AssertionError, match="Paxos is unsafe"):
        Explorer(second_document()).explore(rounds=2, restarts=0, emptied=(1,), diverging=(2,))
