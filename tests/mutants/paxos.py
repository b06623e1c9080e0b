"""The textbook bugs of Paxos."""

from functools import partial

from kvbus.cluster.paxos import Paxos
from tests.mutants.planting import Mutant, edit_method


def _mutant(name: str, what: str, edit: tuple[str, str, str], test: str) -> Mutant:
    plant = partial(edit_method, Paxos, *edit)
    return Mutant(f"paxos-{name}", what, plant, test=f"tests/unit/cluster/test_paxos_rules.py::test_{test}")


MUTANTS = [
    _mutant(
        "ignores-accepted",
        "a proposer ignores the accepted documents",
        ("_handle_response", 'if "document" in fields:', "if False:"),
        "proposer_adopts_the_document_of_the_highest_accepted_ballot",
    ),
    _mutant(
        "takes-the-last",
        "a proposer takes the last accepted document, not the highest",
        ("_handle_response", "max(self._highest_accepted, accepted, key=lambda each: each[0])", "accepted"),
        "proposer_adopts_the_document_of_the_highest_accepted_ballot",
    ),
    _mutant(
        "one-accept-decides",
        "one acceptor chooses a document",
        ("_handle_response", "if not self._has_quorum():", "if self._phase == PROMISE and not self._has_quorum():"),
        "document_is_chosen_only_when_a_majority_has_accepted_it",
    ),
    _mutant(
        "breaks-promise",
        "an acceptor accepts a ballot below its promise",
        ("_handle", "is_accepted = ballot >= self.state.promised and", "is_accepted = ballot < self.state.promised or"),
        "acceptor_keeps_its_promise",
    ),
    _mutant(
        "accept-is-no-promise",
        "accepting a ballot does not raise the promise",
        ("_handle", "promised=ballot, accepted=ballot", "accepted=ballot"),
        "acceptor_keeps_its_promise",
    ),
    _mutant(
        "old-ballot-counts",
        "a response to an earlier ballot counts",
        ("_handle", "kind == self._phase and ballot == self._ballot", "kind == self._phase"),
        "only_a_promise_of_a_further_voter_for_this_round_counts",
    ),
    _mutant(
        "forgets-diverged-vote",
        "a proposer leaves out a diverged voter that has accepted a document",
        ("_has_quorum", " if 0 < epoch <= document.epoch", ""),
        "diverged_voter_is_left_out_only_if_it_cannot_know_of_a_chosen_document",
    ),
    _mutant(
        "promise-not-stored",
        "a restart forgets a promise",
        ("_persist", "self._save(state)", "self._save(replace(state, promised=state.accepted))"),
        "acceptor_keeps_its_promise",
    ),
    _mutant(
        "accept-not-stored",
        "a restart forgets an accepted document",
        ("_persist", "self._save(state)", "self._save(replace(state, accepted=NO_BALLOT, value=None))"),
        "promise_reports_the_last_accepted_document_even_after_a_restart",
    ),
]
