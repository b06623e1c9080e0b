"""Rules of one Raft replica that simulations seldom reach together with the harm that they prevent."""

from contextlib import nullcontext

import pytest

from kvbus.consensus.log import GroupLog
from kvbus.consensus.messages import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from kvbus.errors import DivergenceError, ReadOnly
from kvbus.ports.raft_log import ReservedVotes
from tests.unit.consensus.stepped_replica import GROUP, Replica, leader_with_commit


def restarted(replica):
    replica.commit()
    return Replica(disk=replica.disk.kill())


def candidate(size=5, *, is_learner=False):
    """Return a candidate in term 2 whose own vote is durable."""
    replica = Replica(size)
    replica.group.log.save_hard_state(1, 0)
    if is_learner:
        replica.group.log.demote()
    replica.wait(3.0)
    for peer in range(1, size):
        replica.hear(peer, VoteResponse(2, True, True))
    replica.commit()
    assert replica.group.log.term == 2
    return replica


# ── elections ──


@pytest.mark.parametrize(
    ("voter", "vote", "is_counted"),
    [
        (2, VoteResponse(2, True, False), True),
        (1, VoteResponse(2, True, False), False),
        (2, VoteResponse(2, False, False), False),
        (2, VoteResponse(1, True, False), False),
        (2, VoteResponse(2, True, True), False),
        (2, VoteResponse(3, True, True), False),
        (2, VoteResponse(2, True, False, learner_generation=1), False),
    ],
    ids=["granted", "repeated", "denied", "earlier term", "late pre-vote", "next pre-vote", "learner"],
)
def test_only_a_further_voters_vote_in_this_term_counts(voter, vote, is_counted):
    replica = candidate()
    replica.hear(1, VoteResponse(2, True, False))
    replica.hear(voter, vote)
    assert (replica.group.leader_state is not None) is is_counted


@pytest.mark.parametrize("is_learner", [False, True])
def test_candidate_that_is_a_learner_needs_the_votes_of_a_majority_without_itself(is_learner):
    replica = candidate(3, is_learner=is_learner)
    replica.hear(1, VoteResponse(2, True, False))
    assert (replica.group.leader_state is None) is is_learner


def test_vote_of_a_replaced_member_does_not_count_together_with_its_successors():
    replica = candidate()
    replica.hear(1, VoteResponse(2, True, False))
    replica.group.set_members([0, 5, 2, 3, 4], replica.now, replica.out)
    replica.hear(5, VoteResponse(2, True, False))
    assert replica.group.leader_state is None


def test_vote_for_an_earlier_term_is_denied():
    replica = Replica()
    replica.group.log.save_hard_state(5, 0)
    replica.commit()
    assert replica.hear(1, RequestVote(4, 9, 4)) == [(1, VoteResponse(5, False, False))]


@pytest.mark.parametrize("cause", ["vote", "response", "stop", "lost state", "skipped term", "discarded log"])
def test_leader_steps_down_and_confirms_no_read_once_another_may_lead(cause):
    replica, term = leader_with_commit()
    group = replica.group
    group.request_read_index("read")
    match cause:
        case "vote":
            replica.hear(1, RequestVote(term + 1, 9, term, is_leader_transfer=True))
        case "response":
            replica.hear(1, AppendResponse(term + 1, 0, False))
        case "stop":
            group.stop(replica.now, replica.out)
        case "lost state":
            group.log.demote()
            replica.wait(0.0)
        case "skipped term":
            group.skip_to_term(term + 1, replica.now, replica.out)
        case "discarded log":
            group.discard_log(replica.now, replica.out)
    assert (group.leader_state, replica.out.ready_reads, replica.out.dropped_reads) == (None, [], ["read"])


def test_candidates_own_vote_does_not_count_when_only_earlier_writes_are_durable():
    replica = Replica()
    replica.hear(1, TimeoutNow(0))
    replica.group.persisted(replica.engine.durable_lsn, replica.now, replica.out)
    replica.hear(1, VoteResponse(1, True, False))
    assert replica.group.leader_state is None


def test_replica_that_may_not_vote_takes_no_part_in_an_election(monkeypatch):
    replica = Replica()
    monkeypatch.setattr(replica.group, "_may_vote", lambda: False)
    assert replica.hear(1, RequestVote(1, 0, 0)) + replica.wait(3.0) + replica.commit() == []
    replica = candidate(3)
    monkeypatch.setattr(replica.group, "_may_vote", lambda: False)
    replica.hear(1, VoteResponse(2, True, False))
    assert replica.group.leader_state is None


def test_replica_with_a_partial_snapshot_neither_takes_over_nor_applies_entries():
    replica = Replica()
    replica.hear(1, Heartbeat(1, 1, 0, 0))
    replica.group.log.begin_snapshot(5, 1)
    replica.hear(1, Heartbeat(1, 2, 5, 0))
    replica.hear(1, TimeoutNow(1))
    assert (replica.group.log.term, replica.group.applicable_index) == (1, 0)


# ── leaders ──


@pytest.mark.parametrize("abstains", ["never", "before the election", "after the election", "until a move"])
def test_learner_completes_a_quorum_only_while_the_third_member_abstains(abstains):
    replica = Replica()
    if abstains == "before the election":
        replica.group.set_abstainers(0b100)
    term = replica.leader_state()
    if abstains in ("after the election", "until a move"):
        replica.group.set_abstainers(0b100)
    if abstains == "until a move":
        replica.group.set_members([0, 1, 3], replica.now, replica.out)
    replica.hear(1, AppendResponse(term, 1, True, learner_generation=1))
    assert replica.group.commit_index == ("election" in abstains)


def test_leader_that_was_elected_as_a_learner_accepts_no_write_while_a_follower_is_one():
    replica = Replica()
    replica.group.log.demote()
    term = replica.leader_state()
    replica.hear(1, AppendResponse(term, 1, True))
    assert not replica.group.accepts_proposals(replica.now)
    replica.hear(2, AppendResponse(term, 1, True))
    assert replica.group.accepts_proposals(replica.now)


@pytest.mark.parametrize(
    ("responses", "is_committed"),
    [
        ([AppendResponse(2, 1, True)], True),
        ([AppendResponse(1, 1, True)], False),
        ([AppendResponse(2, 1, False)], False),
        ([AppendResponse(2, 1, True, learner_generation=1)], False),
        ([HeartbeatResponse(2, 0, learner_generation=1), AppendResponse(2, 1, True)], False),
    ],
    ids=["accepted", "earlier term", "refused", "learner", "from before the follower lost its state"],
)
def test_only_a_voters_acknowledgement_in_this_term_commits_an_entry(responses, is_committed):
    replica = candidate(3)
    replica.hear(1, VoteResponse(2, True, False))
    replica.commit()
    for response in responses:
        replica.hear(1, response)
    assert replica.group.commit_index == is_committed


@pytest.mark.parametrize("loss", ["emptied", "replaced"])
def test_acknowledgement_stops_counting_when_its_replica_is_gone(loss):
    replica = Replica(size=5)
    term = replica.leader_state()
    replica.hear(1, AppendResponse(term, 1, True))
    if loss == "emptied":
        replica.hear(1, HeartbeatResponse(term, 0, learner_generation=1))
    else:
        replica.group.set_members([0, 5, 2, 3, 4], replica.now, replica.out)
    replica.hear(2, AppendResponse(term, 1, True))
    assert replica.group.commit_index == 0


@pytest.mark.parametrize(
    ("rounds_behind", "learner_generation", "is_confirmed"), [(0, 0, True), (1, 0, False), (0, 1, False)]
)
def test_only_a_voters_response_to_a_later_heartbeat_confirms_a_read(rounds_behind, learner_generation, is_confirmed):
    replica, term = leader_with_commit()
    replica.wait(0.2)
    replica.group.request_read_index("read")
    (_, heartbeat), _ = replica.wait(0.0)
    replica.hear(2, HeartbeatResponse(term, heartbeat.round - rounds_behind, learner_generation))
    assert replica.out.ready_reads == (["read"] if is_confirmed else [])


def test_confirmed_read_waits_until_the_committed_entries_are_applied():
    replica, term = leader_with_commit()
    replica.propose(b"entry")
    replica.commit()
    replica.hear(1, AppendResponse(term, 2, True))
    replica.group.request_read_index("read")
    (_, heartbeat), _ = replica.wait(0.0)
    replica.hear(1, HeartbeatResponse(term, heartbeat.round))
    assert replica.out.ready_reads == []
    replica.engine.raft_log.apply(GROUP, 2, [], [])
    replica.group.release_reads(replica.out)
    assert replica.out.ready_reads == ["read"]


def test_heartbeat_commits_only_entries_that_the_follower_has_acknowledged():
    replica, _ = leader_with_commit()
    assert {peer: heartbeat.commit for peer, heartbeat in replica.wait(0.2)} == {1: 1, 2: 0}


# ── followers ──


@pytest.mark.parametrize("message", [AppendEntries(1, 2, 1, (1,), (b"new",), 3), Heartbeat(1, 1, 2, 0)])
def test_leader_of_an_earlier_term_changes_nothing(message):
    follower = Replica(log=(1, 1))
    follower.group.log.save_hard_state(2, 0)
    follower.commit()
    assert follower.hear(1, message) == [(1, AppendResponse(2, 0, False))]
    assert (follower.group.log.last_index, follower.group.commit_index, follower.group.leader) == (2, 0, None)


@pytest.mark.parametrize(
    ("previous_index", "previous_term", "is_accepted"),
    [(3, 2, True), (3, 3, False), (2, 1, True), (2, 2, False), (4, 2, False)],
)
def test_entries_are_appended_only_after_an_entry_of_the_same_index_and_term(
    previous_index, previous_term, is_accepted
):
    follower = Replica(log=(1, 1, 2))
    follower.hear(1, AppendEntries(3, previous_index, previous_term, (3,), (b"new",), 0))
    ((_, response),) = follower.commit()
    assert (response.is_accepted, follower.group.log.last_term) == (is_accepted, 3 if is_accepted else 2)


@pytest.mark.parametrize(
    ("index", "term", "entry", "is_consistent"),
    [
        (1, 2, None, True), (1, 3, None, False),
        (2, 2, None, True), (2, 1, None, False),
        (3, 3, b"3", True), (3, 4, None, False), (3, 3, b"other", False),
        (4, 3, b"other", True), (4, 2, None, False), (4, 4, b"other", False),
    ],
)  # fmt: skip
def test_leader_that_contradicts_a_committed_entry_or_its_own_term_is_noticed(index, term, entry, is_consistent):
    """The entries up to index 2 are trimmed, and those up to index 3 are committed."""
    replica = Replica(log=(1, 2, 3, 4))
    replica.engine.raft_log.apply(GROUP, 2, [], [])
    replica.group.log.trim(2)
    with nullcontext() if is_consistent else pytest.raises(DivergenceError):
        replica.group.log.check_leader_entry(index, term, 3, entry)


@pytest.mark.parametrize("was_durable", [False, True])
def test_entry_that_replaces_another_is_not_durable_with_it(was_durable):
    replica = Replica()
    log = replica.group.log
    log.append(1, [1, 1], [b"kept", b"replaced"])
    lsn = replica.engine.commit()
    if was_durable:
        log.persisted(lsn)
    log.append(2, [2], [b"new"])
    log.persisted(lsn)
    assert log.durable_index == 1


def test_heartbeat_is_answered_only_when_its_term_is_durable():
    follower = Replica()
    assert follower.hear(1, Heartbeat(2, 1, 0, 0)) == []
    assert follower.commit() == [(1, HeartbeatResponse(2, 1))]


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
    assert not replica.engine.raft_log.groups()
    for log in (replica.group.log, restarted(replica).group.log):
        assert (log.last_index, log.term, log.vote) == (0, 0, 0)
        assert log.learner_generation


# ── learners ──


@pytest.mark.parametrize("is_own_promotion", [False, True])
def test_learner_trusts_no_commit_index_until_its_own_generation_is_promoted(is_own_promotion):
    replica = Replica(log=(1, 1))
    replica.group.log.demote()
    generation = replica.group.log.learner_generation
    replica.hear(1, Heartbeat(2, 1, 2, 0, generation if is_own_promotion else generation - 1))
    assert (replica.group.log.is_voter, replica.group.commit_index) == ((True, 2) if is_own_promotion else (False, 0))


@pytest.mark.parametrize("action", [GroupLog.demote, GroupLog.clear])
def test_learner_remains_one_and_keeps_its_vote_across_a_restart(action):
    replica = Replica(log=(1,))
    replica.hear(1, RequestVote(5, 1, 1))
    action(replica.group.log)
    for log in (replica.group.log, restarted(replica).group.log):
        assert (log.is_voter, log.term, log.vote) == (False, 5, 2)


def test_learner_that_discards_entries_takes_back_its_acknowledgements_with_a_new_generation():
    log = Replica(log=(1,)).group.log
    log.demote()
    generation = log.learner_generation
    log.clear()
    assert log.learner_generation > generation


@pytest.mark.parametrize(("move_epoch", "is_voter"), [(0, True), (7, True), (8, False)])
def test_replica_from_an_earlier_stay_on_this_node_is_no_voter(move_epoch, is_voter):
    storage = Replica().engine.raft_log
    GroupLog(storage, GROUP, 1, move_epoch=7).promote()
    assert GroupLog(storage, GROUP, 2, move_epoch).is_voter is is_voter


def test_replica_that_discards_its_log_is_a_learner_without_a_commit_index():
    replica, _ = leader_with_commit()
    replica.group.discard_log(replica.now, replica.out)
    assert (replica.group.log.is_voter, replica.group.log.last_index, replica.group.commit_index) == (False, 0, 0)


def test_leader_that_was_elected_as_a_learner_becomes_a_voter_only_when_a_quorum_has_confirmed_it():
    replica = Replica()
    replica.group.log.demote()
    term = replica.leader_state()
    replica.wait(0.0)
    replica.hear(1, AppendResponse(term, 1, True))
    assert not replica.group.log.is_voter
    replica.hear(2, AppendResponse(term, 1, True))
    assert replica.group.log.is_voter


def test_leader_that_loses_state_in_its_term_does_not_promote_itself():
    replica, term = leader_with_commit()
    replica.propose(b"entry")
    replica.group.log.demote()
    replica.hear(1, AppendResponse(term, 2, True))
    assert not replica.group.log.is_voter


def test_acknowledgement_of_an_earlier_learner_generation_does_not_count():
    replica, term = leader_with_commit()
    replica.hear(2, HeartbeatResponse(term, 0, learner_generation=2))
    replica.wait(0.2)
    replica.hear(2, AppendResponse(term, 2, True, learner_generation=2))
    replica.propose(b"entry")
    replica.hear(2, AppendResponse(term, 3, True, learner_generation=1))
    assert replica.group.leader_state.progress[2].match_index == 2


# ── the log ──


def with_lost_applied_entries(size):
    """Return a replica whose data includes five entries, of which its log has only two."""
    replica = Replica(size, log=(1, 1))
    replica.engine.raft_log.apply(GROUP, 5, [], [])
    replica.group.log.reload()
    return replica


def test_replica_whose_log_has_lost_applied_entries_is_a_learner_and_matches_no_entry():
    log = with_lost_applied_entries(3).group.log
    assert (log.learner_generation > 0, log.match_term(1, 1), log.match_term(2, 1)) == (True, False, False)


@pytest.mark.parametrize(("size", "last_index"), [(1, 5), (3, 2)])
def test_only_a_sole_replica_continues_after_its_applied_entries(size, last_index):
    replica = with_lost_applied_entries(size)
    replica.wait(3.0)
    assert replica.group.log.last_index == last_index


def test_vote_in_the_reserved_space_of_a_full_disk_is_the_only_one_of_its_term(monkeypatch):
    def refuse(*arguments):
        raise ReadOnly("the disk is full")

    log = GroupLog(Replica().engine.raft_log, GROUP, 1, reserved_votes=ReservedVotes(write=lambda votes: True))
    monkeypatch.setattr(log, "replace_hard_state", refuse)
    assert [log.grant_vote(candidate, RequestVote(5, 0, 0)) for candidate in (1, 2)] == [True, False]
    log.reload()
    assert (log.term, log.vote) == (5, 2)


@pytest.mark.parametrize("step", ["append", "vote", "clear", "begin snapshot", "end snapshot"])
def test_every_write_counts_as_unsynced_until_all_its_records_are_durable(step):
    replica = Replica(log=(1,))
    log = replica.group.log
    match step:
        case "append":
            log.append(2, [1], [b"entry"])
        case "vote":
            log.save_hard_state(2, 1)
        case "clear":
            log.clear()
        case "begin snapshot" | "end snapshot":
            log.begin_snapshot(5, 1)
    if step == "end snapshot":
        log.end_snapshot()
    lsn = replica.engine.commit()
    assert (log.is_unsynced(lsn - 1), log.is_unsynced(lsn)) == (True, False)


def test_takeover_is_recorded_for_its_own_move_only():
    storage = Replica().engine.raft_log
    GroupLog(storage, GROUP, 1, move_epoch=7).record_takeover()
    GroupLog(storage, GROUP, 2).record_takeover()
    assert [GroupLog(storage, GROUP, 3, epoch).has_taken_over for epoch in (7, 8)] == [True, False]


def test_append_after_an_entry_that_contradicts_a_committed_one_is_noticed():
    follower = Replica(log=(1, 1))
    follower.hear(1, Heartbeat(1, 1, 2, 0))
    with pytest.raises(DivergenceError):
        follower.hear(2, AppendEntries(2, 2, 2, (), (), 0))


def test_replica_with_a_partial_snapshot_is_no_voter_and_finds_no_divergence():
    log = Replica().group.log
    assert log.is_voter
    log.begin_snapshot(5, 3)
    assert not log.is_voter
    assert not log.maybe_append(5, 2, (), (), 0)
