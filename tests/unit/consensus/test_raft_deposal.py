"""Followers depose a leader that a majority avoids, and no other."""

import pytest

from kvbus.consensus.group import Role
from kvbus.consensus.messages import Heartbeat, RequestVote, VoteResponse
from tests.unit.consensus.stepped_replica import Replica

LEADER, OTHER = 1, 2
CHALLENGE = RequestVote(2, 1, 1, is_pre_vote=True)


def follower(ranks, me=0):
    replica = Replica(log=(1,), me=me)
    replica.hear(LEADER, Heartbeat(1, 1, 0, 0, 0))
    replica.commit()
    replica.ranks |= ranks
    return replica


def grants(replica, peer, request):
    ((_, response),) = replica.hear(peer, request)
    return response.is_granted


@pytest.mark.parametrize(
    ("ranks", "agrees"),
    [({}, False), ({LEADER: 1}, True), ({LEADER: 1, OTHER: 1}, False), ({LEADER: 2, OTHER: 1}, True)],
)
def test_challenge_is_granted_only_if_a_majority_ranks_above_the_leader(ranks, agrees):
    assert grants(follower(ranks), OTHER, CHALLENGE) == agrees


@pytest.mark.parametrize(("me", "other", "role"), [(0, OTHER, Role.CANDIDATE), (OTHER, 0, Role.FOLLOWER)])
def test_only_the_first_of_two_challengers_campaigns_if_their_requests_cross(me, other, role):
    replica = follower({}, me)
    replica.wait(0.0)
    replica.ranks[LEADER] = 1
    assert (other, CHALLENGE) in replica.wait(0.3)
    assert grants(replica, other, CHALLENGE)
    replica.hear(other, VoteResponse(2, True, True))
    assert replica.group.role is role


def test_follower_that_grants_a_challenge_postpones_its_own():
    replica = follower({LEADER: 1})
    assert grants(replica, OTHER, CHALLENGE)
    assert not replica.wait(0.3)
    assert (OTHER, CHALLENGE) in replica.wait(0.5)


def test_learner_repeats_its_challenge_as_soon_as_it_is_a_voter():
    replica = follower({LEADER: 1})
    replica.group.log.demote()
    replica.commit()
    assert (OTHER, CHALLENGE) in replica.wait(0.3)
    replica.hear(LEADER, Heartbeat(1, 2, 0, 0, replica.group.log.learner_generation))
    replica.commit()
    assert (OTHER, CHALLENGE) in replica.wait(0.01) + replica.commit()


def test_challenger_does_not_yield_to_one_with_a_shorter_log():
    replica = follower({LEADER: 1}, me=OTHER)
    assert (0, CHALLENGE) in replica.wait(0.3)
    assert not grants(replica, 0, RequestVote(2, 0, 0, is_pre_vote=True))
    replica.hear(0, VoteResponse(2, True, True))
    assert replica.group.role is Role.CANDIDATE


def test_follower_with_a_longer_log_campaigns_in_place_of_the_challenger():
    replica = follower({LEADER: 1})
    replica.hear(OTHER, RequestVote(2, 0, 0, is_leader_transfer=True))
    assert (OTHER, RequestVote(3, 1, 1, is_leader_transfer=True)) in replica.commit()


@pytest.mark.parametrize(("seconds", "is_granted"), [(3.0, False), (4.5, True)])
def test_avoided_member_gets_a_pre_vote_only_if_no_other_has_won(seconds, is_granted):
    replica = follower({LEADER: 1})
    replica.wait(seconds)
    assert grants(replica, LEADER, CHALLENGE) == is_granted


@pytest.mark.parametrize(("rank", "role"), [(0, Role.PRE_CANDIDATE), (1, Role.CANDIDATE)])
def test_first_election_after_a_start_does_not_wait_for_an_avoided_member(rank, role):
    replica = Replica(log=(1,))
    replica.ranks[LEADER] = rank
    while replica.group.role is Role.FOLLOWER:
        replica.wait(0.1)
    replica.hear(OTHER, VoteResponse(replica.group.log.term + 1, True, True))
    assert replica.group.role is role


@pytest.mark.parametrize(("rank", "role"), [(0, Role.FOLLOWER), (1, Role.CANDIDATE)])
def test_pre_candidate_does_not_withdraw_for_an_avoided_member(rank, role):
    replica = Replica(log=(1,), me=2)
    replica.ranks[0] = rank
    replica.wait(10.0)
    assert grants(replica, 0, CHALLENGE)
    replica.hear(1, VoteResponse(replica.group.log.term + 1, True, True))
    assert replica.group.role is role
