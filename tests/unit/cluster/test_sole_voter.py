"""The guard of a sole voter never denies a change that it has already proposed."""

from dataclasses import replace

import pytest

from kvbus.cluster.sole_voter import SoleVoterGuard
from kvbus.core.links import Links
from kvbus.core.topology import Member, Topology
from kvbus.errors import NoQuorum, RequestTimeout

DEADLINE = 5.0


def second_document(count):
    members = [Member(name=f"n{number}", client="c", peer="p", gossip="g") for number in range(count)]
    return Topology.first(members=members, partitions=4, replicas=count).state.next()


def change(document):
    return document if document.features else replace(document.next(), features=("changed",))


def test_change_that_was_proposed_is_not_refused_when_the_link_fails():
    links, document = Links(0, 2), second_document(2)
    links.set(1, True)
    guard = SoleVoterGuard(change, links, DEADLINE)
    decided = guard.apply(document)
    links.set(1, False)
    assert guard.apply(document) == guard.apply(decided) == decided
    assert guard.outcome(decided, {1: document.epoch}, DEADLINE - 1) is None
    assert isinstance(guard.outcome(decided, {}, DEADLINE), RequestTimeout)
    assert guard.outcome(decided, {1: decided.epoch}, DEADLINE) is decided


@pytest.mark.parametrize("waiting", [lambda document: None, lambda document: document], ids=["undecided", "in effect"])
def test_change_that_was_not_proposed_is_refused_when_the_link_fails(waiting):
    links, document = Links(0, 2), second_document(2)
    links.set(1, True)
    guard = SoleVoterGuard(waiting, links, DEADLINE)
    guard.apply(document)
    links.set(1, False)
    with pytest.raises(NoQuorum, match="n1 cannot be reached"):
        guard.apply(document)


def test_change_that_three_voters_have_decided_needs_no_further_member():
    guard = SoleVoterGuard(change, Links(0, 3), DEADLINE)
    guard.apply(second_document(3))
    # The cluster has shrunk before the proposer sees that its change is in effect.
    decided = change(second_document(2))
    assert guard.outcome(guard.apply(decided), {}, 0.0) is decided


def test_change_that_is_proposed_again_by_a_sole_voter_waits_for_the_other_owner():
    guard = SoleVoterGuard(change, Links(0, 3), DEADLINE)
    guard.apply(second_document(3))
    # Another change has won, and has left this node as the only voter.
    decided = guard.apply(second_document(2))
    assert guard.outcome(decided, {}, 0.0) is None
