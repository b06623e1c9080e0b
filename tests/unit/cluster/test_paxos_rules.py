"""The rules of Paxos, tested by driving one node manually. P1a and P2c name the invariants of the paper.

Source: Lamport, Paxos Made Simple (2001).
"""

import json
from dataclasses import replace
from random import Random

import pytest

from kvbus.cluster.paxos import ACCEPT, ACCEPTED, PREPARE, PROMISE, Paxos, PaxosState
from kvbus.errors import BadRequest, NoQuorum, RequestTimeout
from tests.unit.cluster.stepped_paxos import Node, fields_of, first_document, second_document, weigh, weight_in

SECOND = second_document()
A, B = (json.loads(weigh(weight)(SECOND).encode()) for weight in (2.0, 3.0))
OWN_WEIGHT = 4.0


def hear(node, sender, kind, **fields):
    """Deliver a message about the node's next epoch, and return the fields of the first frame that it sends."""
    fields = {"epoch": node.paxos.state.document.epoch + 1, **fields}
    sent = node.receive(sender, bytes([kind]) + json.dumps(fields).encode())
    return fields_of(sent[0][1]) if sent else None


def grant(node, sender, kind, ballot, **fields):
    return hear(node, sender, kind, ballot=ballot, promised=ballot, **{"given": True, "voter": f"v{sender}", **fields})


def start_round(node):
    return tuple(fields_of(node.wait(10.0)[0][1])["ballot"])


def proposer(change=None, document=SECOND, deadline=100.0, **options):
    """Return a node that has promised ballot 5 and has then started a round, and the ballot of that round."""
    node = Node(0, document, **options)
    hear(node, 1, PREPARE, ballot=(5, 1))
    node.request(change or weigh(OWN_WEIGHT), deadline)
    return node, start_round(node)


def five_voters():
    """Return a document in which the node's own vote and one other are no majority."""
    return replace(second_document(5), owners=((0, 1, 2, 3, 4),))


def refuse(document):
    raise BadRequest("the change is invalid")


# ── acceptors ──


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("first", [PREPARE, ACCEPT], ids=["promised", "accepted"])
@pytest.mark.parametrize(
    ("kind", "ballot", "is_granted"),
    [(PREPARE, (1, 2), False), (PREPARE, (2, 1), False), (PREPARE, (2, 2), True),
     (ACCEPT, (1, 2), False), (ACCEPT, (2, 1), True), (ACCEPT, (2, 2), True)],
)  # fmt: skip
def test_acceptor_keeps_its_promise(restarts, first, kind, ballot, is_granted):
    """P1a. Each ballot is promised only once, because a proposer that has not stored its ballot may use it again."""
    node = Node(0, SECOND)
    assert hear(node, 1, first, ballot=(2, 1), document=A)["given"]
    if restarts:
        node.restart()
    assert hear(node, ballot[1], kind, ballot=ballot, document=A)["given"] is is_granted


def test_promise_reports_the_last_accepted_document_even_after_a_restart():
    node = Node(0, SECOND)
    hear(node, 1, ACCEPT, ballot=(1, 1), document=A)
    hear(node, 2, ACCEPT, ballot=(1, 2), document=B)
    node.restart()
    promise = hear(node, 1, PREPARE, ballot=(2, 1))
    assert (promise["accepted"], promise["document"]) == ([1, 2], B)


@pytest.mark.parametrize("kind", [PREPARE, ACCEPT])
def test_vote_that_cannot_be_stored_is_not_granted(kind):
    node = Node(0, SECOND)
    node.is_disk_full = True
    assert not hear(node, 1, kind, ballot=(1, 1), document=A)["given"]


@pytest.mark.parametrize("epoch", [2, 4])
def test_acceptor_votes_only_on_its_next_epoch(epoch):
    node = Node(0, SECOND)
    hear(node, 1, ACCEPT, epoch=epoch, ballot=(1, 1), document=A)
    assert not node.votes


# ── proposers ──


@pytest.mark.parametrize("order", [(1, 2), (2, 1)])
def test_proposer_adopts_the_document_of_the_highest_accepted_ballot(order):
    """P2c."""
    node, ballot = proposer(document=five_voters())
    accepted = {1: {"accepted": (3, 1), "document": A}, 2: {"accepted": (2, 2), "document": B}}
    first, second = (grant(node, sender, PROMISE, ballot, **accepted[sender]) for sender in order)
    assert (first, second["document"]) == (None, A)


@pytest.mark.parametrize(
    "response",
    [{"ballot": (4, 0)}, {"kind": ACCEPTED}, {"sender": 1}, {"given": False}, {"voter": "emptied"}, {"epoch": 2}],
    ids=["earlier ballot", "other phase", "repeated", "refused", "other voter id", "earlier epoch"],
)
def test_only_a_promise_of_a_further_voter_for_this_round_counts(response):
    node, ballot = proposer(document=five_voters())
    grant(node, 1, PROMISE, ballot)
    assert grant(node, **{"sender": 2, "kind": PROMISE, "ballot": ballot, **response}) is None
    assert "document" in grant(node, 3, PROMISE, ballot)


def test_document_is_chosen_only_when_a_majority_has_accepted_it():
    node, ballot = proposer(document=five_voters())
    for kind in (PROMISE, ACCEPTED):
        for sender in (1, 2):
            assert node.paxos.state.document.epoch == 2
            grant(node, sender, kind, ballot)
    assert (node.disk.document.epoch, weight_in(node.disk.document)) == (3, OWN_WEIGHT)


@pytest.mark.parametrize(
    ("last_event", "is_quorum"),
    [("is behind", True), ("promised", True), ("accepted", False), ("learned", False), ("reports nothing", False)],
)
def test_diverged_voter_is_left_out_only_if_it_cannot_know_of_a_chosen_document(last_event, is_quorum):
    """n2 has been emptied, so n3 may be the only voter that remembers a document that those two have chosen."""
    diverged = Node(2, first_document() if last_event == "is behind" else SECOND)
    if last_event in ("promised", "accepted"):
        hear(diverged, 1, PREPARE if last_event == "promised" else ACCEPT, ballot=(1, 1), document=A)
    if last_event == "learned":
        diverged.paxos.learn(SECOND.next())
    diverged.restart()
    node, ballot = proposer()
    node.diverged[2] = 0 if last_event == "reports nothing" else diverged.paxos.last_vote_epoch()
    assert (grant(node, 1, PROMISE, ballot, voter="new") is not None) is is_quorum


def test_preempted_proposer_ends_its_round_and_retries_with_a_higher_ballot():
    node, ballot = proposer()
    hear(node, 1, PROMISE, ballot=ballot, given=False, promised=(9, 1), voter="v1")
    assert grant(node, 2, PROMISE, ballot) is None
    assert start_round(node) > (9, 1)


# ── learners ──


@pytest.mark.parametrize("epoch", [1, 2])
def test_document_of_the_own_lineage_must_still_raise_the_epoch(epoch):
    paxos = Paxos(0, PaxosState(document=SECOND, voter="v0"), lambda state: True, Random(0), lineage=lambda: "monday")
    paxos.learn(replace(SECOND, epoch=epoch, lineage="monday"))
    assert paxos.state.document is SECOND


def test_node_acts_on_a_chosen_document_only_when_it_is_stored():
    node, third = Node(0, SECOND), weigh(2.0)(SECOND)
    node.is_disk_full = True
    node.paxos.learn(third)
    assert node.paxos.durable_document is SECOND
    node.is_disk_full = False
    node.paxos.retry_save()
    assert node.paxos.durable_document is node.disk.document is third


# ── the outcome of a change ──


@pytest.mark.parametrize("change", [refuse, lambda document: document], ids=["invalid", "in effect"])
def test_change_that_needs_no_document_ends_only_when_a_quorum_has_no_newer_one(change):
    node, ballot = proposer(change)
    assert not node.outcomes
    grant(node, 1, PROMISE, ballot)
    (outcome,) = node.outcomes
    assert isinstance(outcome, BadRequest) if change is refuse else outcome is SECOND


def test_round_confirms_nothing_for_a_change_that_was_requested_after_it_began():
    node, ballot = proposer(deadline=10.5)
    node.request(lambda document: document, 100.0)
    node.wait(0.6)
    grant(node, 1, PROMISE, ballot)
    assert [type(each) for each in node.outcomes] == [NoQuorum]


def test_change_that_must_wait_is_not_reported_as_done():
    must_wait = False
    node, ballot = proposer(lambda document: None if must_wait else weigh(OWN_WEIGHT)(document))
    must_wait = True
    assert grant(node, 1, PROMISE, ballot) is None
    assert not node.outcomes


@pytest.mark.parametrize(("is_proposed", "error"), [(False, NoQuorum), (True, RequestTimeout)])
def test_change_that_voters_may_have_accepted_times_out_with_an_unknown_outcome(is_proposed, error):
    node, ballot = proposer()
    if is_proposed:
        grant(node, 1, PROMISE, ballot)
    node.wait(100.0)
    assert [type(each) for each in node.outcomes] == [error]


@pytest.mark.parametrize(("is_another_chosen", "error"), [(False, RequestTimeout), (True, BadRequest)])
def test_change_that_has_become_invalid_is_refused_only_if_it_can_no_longer_be_chosen(is_another_chosen, error):
    is_valid = True
    node, ballot = proposer(lambda document: weigh(OWN_WEIGHT)(document) if is_valid else refuse(document))
    grant(node, 1, PROMISE, ballot)
    is_valid = False
    if is_another_chosen:
        node.paxos.learn(weigh(2.0)(SECOND))
    node.wait(10.0)
    assert [type(each) for each in node.outcomes] == [error]


def test_change_is_not_reported_as_done_when_another_proposers_document_is_chosen():
    node, ballot = proposer()
    grant(node, 1, PROMISE, ballot, accepted=(3, 1), document=A)
    grant(node, 1, ACCEPTED, ballot)
    assert fields_of(node.wait()[0][1])["epoch"] == 4
    assert not node.outcomes


def test_change_is_not_reported_as_possible_while_only_another_proposers_document_was_sent():
    node, ballot = proposer()
    grant(node, 1, PROMISE, ballot, accepted=(3, 1), document=A)
    node.wait(100.0)
    assert [type(each) for each in node.outcomes] == [NoQuorum]


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_node_that_is_no_acceptor_proposes_its_departure_only_once_it_has_stored_the_proposal(is_disk_full):
    def with_entry(document, **status):
        return replace(document, entries=(*document.entries[:3], replace(document.entries[3], **status)))

    node = Node(3, with_entry(replace(second_document(4), owners=((0, 1, 2),)), is_leaving=True))
    node.is_disk_full = is_disk_full
    node.request(lambda document: with_entry(document, is_gone=True).next())
    ballot = start_round(node)
    accepts = [grant(node, sender, PROMISE, ballot) for sender in (0, 1)]
    assert any(accepts) is (node.disk.value is not None) is (not is_disk_full)


# ── the cluster's first change ──


@pytest.mark.parametrize("event", ["none", "promised", "accepted", "proposes", "learned"])
def test_node_reports_the_first_document_as_unchanged_only_while_no_change_is_in_progress(event):
    node = Node(0, first_document())
    match event:
        case "promised" | "accepted":
            hear(node, 1, PREPARE if event == "promised" else ACCEPT, ballot=(1, 1), document=A)
        case "proposes":
            node.request(weigh(OWN_WEIGHT))
            node.wait()
        case "learned":
            node.paxos.learn(SECOND)
    assert node.paxos.is_unchanged() is (event in ("none", "promised"))


@pytest.mark.parametrize(
    ("size", "met", "not_met", "is_quorum"),
    [(3, [1], [], True), (3, [], [1], False), (4, [1], [], False), (4, [1], [2], False), (4, [1, 2], [], True)],
)
def test_first_change_needs_a_majority_that_has_met_the_founders(size, met, not_met, is_quorum):
    node, _ = proposer(document=first_document(size), has_met_founders=True)
    ballot = start_round(node)
    accepts = [grant(node, sender, PROMISE, ballot, has_met_founders=sender in met) for sender in (*met, *not_met)]
    assert any(accepts) is is_quorum


def test_promises_of_the_founders_do_not_count_as_their_acceptance():
    node, _ = proposer(document=first_document(), has_met_founders=True)
    ballot = start_round(node)
    assert grant(node, 1, PROMISE, ballot, has_met_founders=True)
    assert node.paxos.state.document.epoch == 1


@pytest.mark.parametrize("early", [[2], [3], [2, 3]])
def test_first_change_registers_the_voters_that_responded_only_before_its_timeout(early):
    node, ballot = proposer(document=first_document(5), has_met_founders=True)
    for sender in early:
        grant(node, sender, PROMISE, ballot, voter=f"early {sender}", has_met_founders=True)
    ballot = start_round(node)
    grant(node, 1, PROMISE, ballot, voter="late 1", has_met_founders=True)
    accept = grant(node, 2, PROMISE, ballot, voter="late 2", has_met_founders=True)
    voters = ["v0", "late 1", "late 2", "early 3" if 3 in early else "", ""]
    assert [each["voter"] for each in accept["document"]["members"]] == voters


def test_promise_of_an_earlier_round_does_not_complete_the_first_quorum():
    node, ballot = proposer(document=first_document())
    grant(node, 2, PROMISE, ballot)
    assert grant(node, 1, PROMISE, start_round(node)) is None


def test_first_change_that_is_in_effect_already_proposes_no_document():
    first = first_document()
    node, ballot = proposer(lambda document: document, first, has_met_founders=True)
    assert [grant(node, sender, PROMISE, ballot) for sender in (1, 2)] == [None, None]
    assert node.outcomes == [first]


def test_only_the_first_change_registers_the_ids_of_its_voters():
    for document, voters in [(first_document(), ["v0", "x", "y"]), (replace(first_document(), epoch=2), ["", "", ""])]:
        node, ballot = proposer(document=document)
        grant(node, 1, PROMISE, ballot, voter="x")
        accept = grant(node, 2, PROMISE, ballot, voter="y")
        assert [each["voter"] for each in accept["document"]["members"]] == voters


@pytest.mark.parametrize(
    ("has_met_founders", "has_accepted", "is_refused_at_once"),
    [(False, False, True), (False, True, False), (True, False, False)],
)
def test_invalid_change_is_refused_without_a_round_only_if_no_document_can_have_been_chosen(
    has_met_founders, has_accepted, is_refused_at_once
):
    node = Node(0, first_document(), has_met_founders=has_met_founders)
    if has_accepted:
        hear(node, 1, ACCEPT, ballot=(1, 1), document=json.loads(SECOND.encode()))
    node.request(refuse, 100.0)
    node.wait()
    assert bool(node.outcomes) is is_refused_at_once
