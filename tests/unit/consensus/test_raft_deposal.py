"""Followers depose a leader that a majority avoids, and no other."""

import pytest

from kvbus.consensus.group import Role
from kvbus.consensus.messages import Heartbeat, RequestVote, VoteResponse
from tests.unit.consensus.stepped_replica import Replica

LEADER, OTHER = 1, 2
CHALLENGE = RequestVote(2, 1, 1, is_pre_vote=True)


def follower(ranks):
    replica = Replica(log=(1,))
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


def test_challenger_that_grants_another_challenge_gives_up_its_own():
    replica = follower({LEADER: 1})
    replica.wait(0.1)
    assert grants(replica, OTHER, CHALLENGE)
    replica.hear(OTHER, VoteResponse(2, True, True))
    assert replica.group.role is Role.FOLLOWER


def test_follower_with_a_longer_log_campaigns_in_place_of_the_challenger():
    replica = follower({LEADER: 1})
    replica.hear(OTHER, RequestVote(2, 0, 0, is_leader_transfer=True))
    assert (OTHER, RequestVote(3, 1, 1, is_leader_transfer=True)) in replica.commit()


@pytest.mark.parametrize(("seconds", "is_granted"), [(3.0, False), (4.5, True)])
def test_avoided_member_gets_a_pre_vote_only_if_no_other_has_won(seconds, is_granted):
    replica = follower({LEADER: 1})
    replica.wait(seconds)
    assert grants(replica, LEADER, CHALLENGE) == is_granted
