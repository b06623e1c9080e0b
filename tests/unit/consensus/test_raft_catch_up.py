"""A replica that has just started finds out when it has every committed entry."""

from kvbus.consensus.messages import AppendEntries, AppendResponse, Heartbeat
from tests.unit.consensus.stepped_replica import Replica


def hear_heartbeats(replica, count, *, term=1, commit=3, trim_index=0):
    for number in range(count):
        replica.now += 0.3
        replica.hear(1, Heartbeat(term, number, commit, trim_index))


def test_follower_has_caught_up_when_it_has_the_leaders_commit_index():
    replica = Replica(log=(1, 1, 1))
    replica.hear(1, AppendEntries(1, 3, 1, (1,), (b"a",), 5))
    hear_heartbeats(replica, 10, commit=4)
    assert not replica.group.has_caught_up
    replica.hear(1, AppendEntries(1, 4, 1, (1,), (b"b",), 5))
    assert replica.group.has_caught_up


def test_follower_needs_an_entry_of_the_leaders_term():
    replica = Replica(log=(1, 1, 1))
    replica.hear(1, AppendEntries(2, 3, 1, (1,), (b"a",), 2))
    assert not replica.group.has_caught_up
    replica.hear(1, AppendEntries(2, 4, 1, (2,), (b"",), 2))
    assert replica.group.has_caught_up


def test_heartbeats_of_an_idle_leader_suffice_after_an_election_timeout():
    replica = Replica(log=(1, 1, 1))
    hear_heartbeats(replica, 3)
    assert not replica.group.has_caught_up
    hear_heartbeats(replica, 3)
    assert replica.group.has_caught_up


def test_follower_that_waits_for_a_snapshot_has_not_caught_up():
    replica = Replica(log=(1, 1, 1))
    hear_heartbeats(replica, 10, trim_index=50)
    replica.group.log.begin_snapshot(60, 1)
    hear_heartbeats(replica, 10, trim_index=50)
    replica.group.log.end_snapshot()
    hear_heartbeats(replica, 1, trim_index=50)
    assert not replica.group.has_caught_up


def test_leader_has_caught_up_when_it_commits_an_entry_of_its_term():
    replica = Replica(log=(1, 1, 1))
    term = replica.leader_state()
    assert not replica.group.has_caught_up
    replica.hear(1, AppendResponse(term, 4, True))
    assert replica.group.has_caught_up
