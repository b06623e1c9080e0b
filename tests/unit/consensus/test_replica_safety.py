"""Rules of one Raft replica that simulations seldom reach together with the harm that they prevent."""

from kvbus.consensus.messages import AppendEntries, AppendResponse, RequestVote
from tests.unit.consensus.stepped_replica import Replica


def test_follower_commits_only_entries_that_it_has_compared_with_the_leaders():
    """Figure 2 of the paper: the follower's commit index is ``min(leaderCommit, index of last new entry)``."""
    follower = Replica(log=(1, 1, 1))
    follower.hear(1, AppendEntries(2, 0, 0, (1,), (b"1",), 3))
    assert follower.group.commit_index == 1


def test_entries_are_acknowledged_only_when_they_are_durable():
    follower = Replica()
    for index in range(2):
        assert follower.hear(1, AppendEntries(1, index, index, (1,), (b"a",), 0)) == []
        assert follower.commit() == [(1, AppendResponse(1, index + 1, True))]


def test_removed_replica_keeps_neither_its_log_nor_its_vote():
    replica = Replica(log=(1, 1))
    replica.hear(1, RequestVote(5, 2, 1))
    replica.group.log.remove()
    replica.commit()
    assert not replica.engine.raft_log.groups()
    for log in (replica.group.log, Replica(disk=replica.disk.kill()).group.log):
        assert (log.last_index, log.term, log.vote) == (0, 0, 0)
        assert log.learner_generation
