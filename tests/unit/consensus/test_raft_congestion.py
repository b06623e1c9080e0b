"""Heartbeats that are queued on a congested link cause no election, and a dead peer is still noticed."""

from kvbus.consensus.group import Role
from kvbus.consensus.messages import Heartbeat, RequestVote
from tests.unit.consensus.stepped_replica import Replica, leader_with_commit


def congested_follower():
    replica = Replica()
    replica.hear(1, Heartbeat(1, 1, 0, 0, 0))
    replica.commit()
    replica.delays[1] = 6.0
    assert replica.wait(5.0) == []
    return replica


def test_follower_starts_an_election_once_the_transfer_stops():
    replica = congested_follower()
    replica.delays.clear()
    replica.wait(0.1)
    assert replica.group.role is Role.PRE_CANDIDATE


def test_follower_grants_a_pre_vote_only_to_its_own_leader():
    replica, request = congested_follower(), RequestVote(2, 0, 0, is_pre_vote=True)
    assert [replica.hear(peer, request)[0][1].is_granted for peer in (2, 1)] == [False, True]


def test_leader_steps_down_only_when_the_delay_has_passed():
    replica = Replica()
    replica.leader_state()
    replica.delays[1] = 6.0
    replica.wait(6.5)
    assert replica.group.role is Role.LEADER
    replica.wait(1.0)
    assert replica.group.role is Role.FOLLOWER


def test_leader_accepts_no_write_while_its_successor_is_delayed():
    """The successor's election would overwrite such a write."""
    replica, _ = leader_with_commit()
    assert replica.group.transfer_leadership(1, replica.now, replica.out)
    replica.delays[1] = 6.0
    assert not replica.group.accepts_proposals(replica.now + 6.5)
    assert replica.group.accepts_proposals(replica.now + 7.0)


def test_transfer_to_a_follower_that_cannot_catch_up_is_not_extended():
    replica, _ = leader_with_commit()
    replica.group.propose([b"entry"], replica.out)
    replica.delays[1] = 6.0
    assert replica.group.transfer_leadership(1, replica.now, replica.out)
    assert replica.group.accepts_proposals(replica.now + 1.0)
