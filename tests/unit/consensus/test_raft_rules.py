"""The rules of Raft, tested by driving one replica manually.

Section numbers refer to the paper unless they are marked "Thesis".

Sources: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (extended version); Ongaro,
"Consensus: Bridging Theory and Practice".
"""

from random import Random
from typing import Any

import pytest

from kvbus.consensus import log as log_module
from kvbus.consensus.messages import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from kvbus.core.types import NodeIndex
from kvbus.errors import ReadOnly
from tests.unit.consensus.stepped_replica import GROUP, Replica, Sent, leader_with_commit


def only(sent: Sent) -> Any:
    (found,) = sent
    return found[1]


def ask_vote(replica: Replica, peer: int, vote: RequestVote) -> bool:
    replica.hear(peer, vote)
    # Any other waiting messages are sent with it.
    answers = [each for to, each in [*replica.commit()] if to == peer and isinstance(each, VoteResponse)]
    return answers[-1].is_granted


# ── elections ──


@pytest.mark.parametrize(
    ("last_term", "last_index", "is_granted"), [(1, 9, False), (2, 2, False), (2, 3, True), (2, 4, True), (3, 1, True)]
)
def test_vote_is_granted_only_to_an_up_to_date_log(last_term: int, last_index: int, is_granted: bool) -> None:
    """5.4.1, "Election restriction"."""
    assert ask_vote(Replica(log=(1, 2, 2)), 1, RequestVote(7, last_index, last_term)) is is_granted


def test_replica_votes_once_per_term_even_across_a_restart() -> None:
    """5.2: "Each server will vote for at most one candidate in a given term"."""
    replica = Replica()
    assert ask_vote(replica, 1, RequestVote(5, 0, 0))
    again = Replica(disk=replica.disk.crash(Random(0)))
    assert again.hear(2, RequestVote(5, 0, 0)) == [(2, VoteResponse(5, False, False))]
    assert again.hear(1, RequestVote(5, 0, 0)) == [(1, VoteResponse(5, True, False))]
    assert ask_vote(again, 2, RequestVote(6, 0, 0))


def test_vote_is_sent_only_once_it_is_durable() -> None:
    """Figure 2: "Updated on stable storage before responding to RPCs"."""
    replica = Replica()
    assert replica.hear(1, RequestVote(5, 0, 0)) == []
    assert replica.commit() == [(1, VoteResponse(5, True, False))]


def test_slow_disk_does_not_delay_the_response_to_a_pre_vote() -> None:
    follower = Replica()
    follower.hear(1, Heartbeat(4, 1, 0, 0))
    follower.now += 1.01
    assert follower.hear(2, RequestVote(5, 0, 0, is_pre_vote=True)) == [(2, VoteResponse(5, True, True))]


def test_election_does_not_time_out_before_the_requests_for_votes_are_sent() -> None:
    candidate = Replica()
    candidate.wait(3.0)
    candidate.hear(1, VoteResponse(1, True, True))
    assert candidate.wait(3.0) == []
    assert {each for _, each in candidate.commit()} == {RequestVote(1, 0, 0)}
    candidate.hear(1, VoteResponse(1, True, False))
    assert candidate.group.leader_state is not None


def candidate_after_a_late_vote(seconds):
    candidate = Replica()
    candidate.wait(3.0)
    candidate.hear(1, VoteResponse(1, True, True))
    candidate.commit()
    candidate.wait(seconds)
    candidate.hear(1, VoteResponse(1, True, False))
    candidate.hear(1, VoteResponse(2, True, True))
    candidate.commit()
    return candidate


@pytest.mark.parametrize("seconds", [2.1, 3.5, 5.0, 8.0])
def test_second_election_waits_for_a_vote_that_is_as_late_as_the_first(seconds) -> None:
    candidate = candidate_after_a_late_vote(seconds)
    assert candidate.wait(seconds) == []
    candidate.hear(1, VoteResponse(2, True, False))
    assert candidate.group.leader_state is not None


@pytest.mark.parametrize(("seconds", "is_granted"), [(3.0, False), (10.1, True)])
def test_candidate_grants_no_pre_vote_while_it_expects_a_late_vote(seconds, is_granted) -> None:
    candidate = candidate_after_a_late_vote(60.0)
    candidate.wait(seconds)
    ((_, response),) = candidate.hear(2, RequestVote(3, 0, 0, is_pre_vote=True))
    assert response.is_granted == is_granted


def test_candidate_that_expects_a_late_vote_still_votes_in_a_later_term() -> None:
    candidate = candidate_after_a_late_vote(5.0)
    candidate.hear(2, RequestVote(3, 0, 0))
    assert candidate.commit() == [(2, VoteResponse(3, True, False))]


def test_candidate_that_has_seen_no_late_vote_grants_a_pre_vote() -> None:
    candidate = Replica()
    candidate.wait(3.0)
    candidate.hear(1, VoteResponse(1, True, True))
    candidate.commit()
    assert candidate.hear(2, RequestVote(2, 0, 0, is_pre_vote=True)) == [(2, VoteResponse(2, True, True))]


def test_pre_vote_does_not_overtake_a_vote_in_an_open_election() -> None:
    replica = Replica()
    replica.hear(1, RequestVote(5, 0, 0))
    assert replica.hear(2, RequestVote(6, 0, 0, is_pre_vote=True)) == []
    assert replica.commit() == [(1, VoteResponse(5, True, False)), (2, VoteResponse(6, True, True))]


def test_a_candidates_own_vote_counts_when_it_is_durable() -> None:
    """Figure 2, as above. After a power cut, the candidate could otherwise vote for another node in the same term."""
    replica = Replica()
    replica.wait(3.0)
    assert replica.hear(1, VoteResponse(1, True, True)) == []
    replica.hear(1, VoteResponse(1, True, False))
    assert replica.group.leader_state is None
    replica.commit()
    assert replica.group.leader_state is not None


def test_election_starts_only_after_a_pre_vote_majority() -> None:
    """Thesis 9.6, "Preventing disruptions when a server rejoins the cluster" (PreVote)."""
    replica = Replica(size=5)
    assert {each for _, each in replica.wait(3.0)} == {RequestVote(1, 0, 0, is_pre_vote=True)}
    replica.hear(1, VoteResponse(1, True, True))
    assert (replica.group.log.term, replica.group.log.vote) == (0, 0)
    replica.hear(2, VoteResponse(1, True, True))
    assert (replica.group.log.term, replica.group.log.vote) == (1, 1)


@pytest.mark.parametrize(
    ("log", "has_leader", "campaigns"), [((), False, True), ((1,), False, False), ((), True, False)]
)
def test_only_a_new_group_does_not_wait_for_a_raised_election_timeout(log, has_leader, campaigns) -> None:
    replica = Replica(log=log, election_seconds=20.0)
    if has_leader:
        replica.hear(1, Heartbeat(1, 1, 0, 0, 0))
    replica.commit()
    assert bool(replica.wait(2.0)) == campaigns
    assert replica.wait(38.0)


@pytest.mark.parametrize(("term", "seconds"), [(1, 2), (3, 8), (5000, 20)])
def test_election_timeout_of_a_new_group_doubles_with_each_term(term, seconds) -> None:
    replica = Replica(election_seconds=20.0)
    replica.hear(1, RequestVote(term, 0, 0))
    replica.commit()
    assert replica.wait(seconds - 0.1) == []
    assert replica.wait(seconds)


def test_follower_of_a_live_leader_denies_pre_votes_and_votes() -> None:
    """Thesis 4.2.3: "if a server receives a RequestVote request within the minimum election timeout …"."""
    replica = Replica()
    replica.hear(1, Heartbeat(4, 1, 0, 0))
    replica.commit()
    assert replica.hear(2, RequestVote(5, 9, 9, is_pre_vote=True)) == [(2, VoteResponse(4, False, True))]
    assert replica.hear(2, RequestVote(5, 9, 9)) == [(2, VoteResponse(4, False, False))]
    replica.now += 1.01
    assert replica.hear(2, RequestVote(5, 9, 9, is_pre_vote=True)) == [(2, VoteResponse(5, True, True))]
    assert replica.group.log.term == 4


def test_a_leader_without_a_majority_steps_down() -> None:
    """Thesis 6.2, "Routing requests to the leader" (CheckQuorum)."""
    replica = Replica(size=5)
    term = replica.leader_state()
    for number in range(20):
        replica.wait(0.1)
        for peer in (1, 2) if number < 10 else (1,):
            replica.hear(peer, HeartbeatResponse(term, number))
        assert replica.group.leader_state is not None or number >= 19
    replica.wait(0.2)
    assert replica.group.leader_state is None


# ── the log ──


def test_stale_append_does_not_truncate_the_log() -> None:
    """5.3: only "if an existing entry conflicts with a new one" is it deleted, and all that follow it."""
    replica = Replica()
    replica.hear(1, AppendEntries(1, 0, 0, (1, 1, 1), (b"a", b"b", b"c"), 0))
    replica.commit()
    assert only(replica.hear(1, AppendEntries(1, 0, 0, (1,), (b"a",), 0))) == AppendResponse(1, 1, True)
    assert replica.group.log.last_index == 3


def test_old_term_entry_commits_only_with_an_entry_of_the_current_term() -> None:
    """5.4.2 and figure 8."""
    replica = Replica(size=5, log=(1, 2))
    term = replica.leader_state()
    for peer in (1, 2, 3):
        replica.hear(peer, AppendResponse(term, 2, True))
    assert replica.group.commit_index == 0
    replica.hear(1, AppendResponse(term, 3, True))
    assert replica.group.commit_index == 0
    replica.hear(2, AppendResponse(term, 3, True))
    assert replica.group.commit_index == 3


def test_leaders_own_entry_counts_once_it_is_durable() -> None:
    """Thesis 10.2.1, "Writing to the leader's disk in parallel"."""
    replica = Replica()
    term = replica.leader_state()
    replica.hear(1, AppendResponse(term, 1, True))
    assert only(replica.propose(b"x")).entries == (b"x",)
    replica.hear(1, AppendResponse(term, 2, True))
    assert replica.group.applicable_index == 1
    replica.commit()
    assert replica.group.applicable_index == 2


def test_restarted_follower_catches_up_although_the_log_is_trimmed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log_module, "_MIN_TRIM_ENTRIES", 4)
    replica = Replica(log=(1,) * 9)
    replica.engine.raft_log.apply(GROUP, 8, [], [])
    replica.engine.raft_log.trim(GROUP, 8, 1)
    replica.commit()
    replica.group.log.reload()
    term = replica.leader_state()
    replica.group.reconnected(NodeIndex(1), replica.out)
    asked = only(replica._sent())
    assert (asked.previous_index, asked.entries) == (10, ())
    missing = only(replica.hear(1, AppendResponse(term, 10, False, 8, 1)))
    assert (missing.previous_index, missing.entries) == (8, (b"1", b""))


def test_fully_replicated_large_entries_are_trimmed_at_the_next_heartbeat() -> None:
    replica = Replica(size=1)
    replica.leader_state()
    replica.propose(*[bytes(1_000_000)] * 3)
    replica.commit()
    replica.engine.raft_log.apply(GROUP, 4, [], [])
    replica.wait(0.1)
    assert (replica.group.log.first_index, replica.group.log.size_bytes) == (5, 0)


# ── reads ──


def rounds(sent: Sent) -> set[int]:
    return {each.round for _, each in sent if isinstance(each, Heartbeat)}


def test_no_read_is_confirmed_before_an_entry_of_the_leaders_term_is_committed() -> None:
    """Thesis 6.4, step 1; etcd #7331."""
    replica = Replica()
    term = replica.leader_state()
    replica.group.request_read_index("r")
    (begun,) = rounds(replica.wait(0.1))
    replica.hear(1, HeartbeatResponse(term, begun))
    assert replica.out.ready_reads == []
    replica.hear(1, AppendResponse(term, 1, True))
    # The read also waits until that entry is applied.
    assert replica.out.ready_reads == []
    replica.engine.raft_log.apply(GROUP, 1, [], [])
    replica.group.release_reads(replica.out)
    assert replica.out.ready_reads == ["r"]


# ── leader transfer ──


def test_leader_transfer_target_catches_up_and_campaigns_immediately() -> None:
    """Thesis 3.10, "Leadership transfer extension"."""
    replica, term = leader_with_commit()
    assert not replica.group.transfer_leadership(NodeIndex(2), replica.now, replica.out)
    assert replica.group.transfer_leadership(NodeIndex(1), replica.now, replica.out)
    assert (1, TimeoutNow(term)) in replica._sent()
    assert not replica.group.accepts_proposals(replica.now)
    assert ask_vote(replica, 1, RequestVote(term + 1, 1, term, is_leader_transfer=True))
    assert replica.group.leader_state is None

    heir = Replica()
    heir.hear(1, Heartbeat(4, 1, 0, 0))
    heir.hear(1, TimeoutNow(4))
    assert (2, RequestVote(5, 0, 0, is_leader_transfer=True)) in heir.commit()


def test_failed_leader_transfer_is_aborted_after_an_election_timeout() -> None:
    """Thesis 3.10: "If leadership transfer does not complete after about an election timeout, the prior leader …"."""
    replica, _ = leader_with_commit()
    replica.group.transfer_leadership(NodeIndex(1), replica.now, replica.out)
    assert not replica.group.accepts_proposals(replica.now + 0.9)
    assert replica.group.accepts_proposals(replica.now + 1.0)


def test_leader_transfer_is_aborted_sooner_if_the_target_does_not_catch_up() -> None:
    replica, _ = leader_with_commit()
    replica.group.propose([b"entry"], replica.out)
    assert replica.group.transfer_leadership(NodeIndex(1), replica.now, replica.out)
    assert replica.group.accepts_proposals(replica.now + 0.5)


# ── full disks ──


def fill(replica: Replica) -> None:
    replica.disk.capacity_bytes = sum(len(file.data) for file in replica.disk.files.values())


def fail_to_commit(replica: Replica) -> None:
    with pytest.raises(ReadOnly):
        replica.engine.commit()
    replica.group.append_failed(replica.now, replica.out)


@pytest.mark.parametrize(("size", "still_leads"), [(3, False), (1, True)])
def test_leader_steps_down_if_followers_may_have_an_entry_it_failed_to_append(size: int, still_leads: bool) -> None:
    replica = Replica(size)
    replica.leader_state()
    fill(replica)
    replica.propose(b"x" * 5000)
    fail_to_commit(replica)
    assert (replica.group.leader_state is not None) is still_leads
    assert replica.group.log.last_index == 1


@pytest.mark.parametrize(("matching", "avoided", "successor"), [(1, 0, 1), (2, 0, 2), (2, 2, 1)])
def test_leader_that_fails_to_append_tells_its_best_follower_to_campaign(matching, avoided, successor) -> None:
    replica = Replica()
    term = replica.leader_state()
    replica.ranks[avoided] = 1
    replica.hear(matching, AppendResponse(term, 1, True))
    fill(replica)
    replica.propose(b"x" * 5000)
    fail_to_commit(replica)
    assert replica.wait(0.0) == [(successor, TimeoutNow(term))]


@pytest.mark.parametrize(("is_connected", "successors"), [(True, [2]), (False, [])])
def test_leader_that_fails_to_append_tells_only_a_connected_voter_to_campaign(is_connected, successors) -> None:
    replica = Replica()
    term = replica.leader_state()
    replica.ranks = {2: 1} if is_connected else {}
    replica.hear(1, AppendResponse(term, 1, True, learner_generation=1))
    fill(replica)
    replica.propose(b"x" * 5000)
    fail_to_commit(replica)
    assert replica.wait(0.0) == [(peer, TimeoutNow(term)) for peer in successors]


def test_follower_with_a_full_disk_still_learns_the_leader() -> None:
    replica = Replica()
    fill(replica)
    replica.hear(1, RequestVote(1, 0, 0))
    fail_to_commit(replica)
    assert replica.hear(2, Heartbeat(3, 1, 0, 0)) == []
    assert (replica.group.leader, replica.group.log.term) == (2, 0)


def test_leader_steps_down_for_a_learner_whose_full_disk_has_kept_it_a_voter() -> None:
    def heartbeat_to(follower: Replica) -> Any:
        heartbeat = next(message for _, message in leader.wait(0.1) if isinstance(message, Heartbeat))
        leader.hear(1, HeartbeatResponse(term, heartbeat.round))
        return only(follower.hear(0, heartbeat) + follower.commit())

    (leader, term), follower = leader_with_commit(), Replica(me=2)
    delayed = heartbeat_to(follower)
    fill(follower)
    follower.group.log.save_hard_state(term, 1)
    fail_to_commit(follower)
    with pytest.raises(ReadOnly):
        follower.group.log.begin_snapshot(1, term)
    leader.hear(2, delayed._replace(learner_generation=follower.group.log.learner_generation))
    restarted = Replica(me=2, disk=follower.disk.kill())
    restarted.disk.capacity_bytes = None
    for response in (delayed, heartbeat_to(restarted)):
        leader.hear(2, response)
        assert leader.group.leader_state is not None
    leader.hear(2, heartbeat_to(restarted))
    assert leader.group.leader_state is None


def test_entries_restored_by_a_full_disk_rollback_are_not_committed() -> None:
    replica = Replica()
    replica.hear(1, AppendEntries(1, 0, 0, (1, 1, 1), (b"a", b"b", b"c"), 0))
    replica.commit()
    fill(replica)
    replica.hear(2, AppendEntries(2, 0, 0, (2, 2, 2), (b"x" * 5000, b"y", b"z"), 3))
    fail_to_commit(replica)
    assert [replica.group.log.term_at(index) for index in (1, 2, 3)] == [1, 1, 1]
    assert replica.group.applicable_index == 0


def test_entries_are_reapplied_after_a_full_disk_rollback() -> None:
    replica, term = leader_with_commit()
    replica.commit()
    replica.propose(b"x")
    replica.commit()
    replica.hear(1, AppendResponse(term, 2, True))
    replica.engine.raft_log.apply(GROUP, 2, [b"k"], [b"v" * 5000])
    fill(replica)
    fail_to_commit(replica)
    replica.out.groups_to_apply.clear()
    replica.wait(0.05)
    assert replica.out.groups_to_apply == {GROUP: None}


@pytest.mark.parametrize("is_pre_vote", [True, False])
def test_candidate_that_discards_its_data_abandons_the_election(is_pre_vote):
    replica = Replica(log=(1, 1, 1))
    replica.wait(3.0)
    term = replica.group.log.term + 1
    if not is_pre_vote:
        replica.hear(1, VoteResponse(term, True, True))
    replica.commit()
    replica.group.log.begin_snapshot(3, 1)
    for is_pre_vote_response in (True, False):
        for peer in (1, 2):
            replica.hear(peer, VoteResponse(term, True, is_pre_vote_response))
        replica.commit()
    assert replica.group.leader_state is None
    assert replica.group.log.last_index == 3


def test_log_refuses_an_older_term_and_a_second_vote():
    log = Replica().group.log
    log.save_hard_state(9, 1)
    with pytest.raises(AssertionError, match="never decreases"):
        log.save_hard_state(8, 0)
    with pytest.raises(AssertionError, match="at most once"):
        log.save_hard_state(9, 2)
