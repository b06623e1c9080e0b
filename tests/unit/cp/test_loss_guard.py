"""What one replica may do after the topology has recorded a loss of its group."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from kvbus.consensus.log import GroupLog
from kvbus.core.tick import Effects
from kvbus.core.topology.losses import GroupLoss, Losses, Outcome
from kvbus.errors import DivergenceError
from kvbus.ports import DirectoryState
from kvbus_modes.cp.raft.loss_guard import LossGuard
from tests.unit.consensus.stepped_replica import GROUP, Replica

LOSS_TERM, KEPT = 1000, (1, 2)
"""The term in which the group continues, and the last entry with which it continues."""


def guarded(
    entries, outcome=None, *, term=LOSS_TERM, applied=0, is_witness=False, is_copy=False, is_learner=True, earlier=()
):
    """Return a guard and a replica whose log has ``entries``, as pairs of term and contents."""
    replica = Replica()
    log = replica.group.log
    if entries:
        log.append(1, *zip(*entries, strict=True))
    if applied:
        replica.engine.raft_log.apply(GROUP, applied, [], [])
    replica.group.commit_index = applied
    log.save_hard_state(term, 0)
    if is_learner:
        log.demote()
    losses = Losses(groups={GROUP: GroupLoss(outcome, 5, {}, LOSS_TERM, KEPT, earlier)} if outcome else {})
    topology = SimpleNamespace(
        state=SimpleNamespace(losses=losses), witnesses=int(is_witness), raft_owners={GROUP: (0, 1, 2)}
    )
    context = SimpleNamespace(
        me=0, topology=topology, engine=replica.engine, is_copy=is_copy, directory=DirectoryState()
    )
    return LossGuard(context, {GROUP: replica.group}), replica


SAME = [(1, b"a"), (1, b"b")]
WITH_A_WRITE, WITH_AN_EMPTY_ENTRY = [*SAME, (1, b"given up")], [*SAME, (2, b"")]


@pytest.mark.parametrize(
    ("entries", "outcome", "options", "may_vote", "keeps_log"),
    [
        (SAME, Outcome.INCOMPLETE, {}, True, True),
        (SAME, Outcome.INCOMPLETE, {"term": 3}, False, True),
        (WITH_A_WRITE, Outcome.ACCEPTED, {"is_witness": True}, False, False),
        (SAME, Outcome.ACCEPTED, {"is_witness": True}, True, True),
        ([*SAME, (LOSS_TERM, b"new")], Outcome.ACCEPTED, {"is_witness": True}, True, True),
        (WITH_A_WRITE, Outcome.LOST, {"is_witness": True}, True, True),
        (WITH_A_WRITE, Outcome.ACCEPTED, {}, True, True),
    ],
)
def test_only_a_witness_discards_entries_and_only_those_that_an_operator_has_given_up(
    entries, outcome, options, may_vote, keeps_log
):
    guard, replica = guarded(entries, outcome, **options)
    assert guard.may_vote(GROUP) is may_vote
    guard.poll(replica.now, replica.out, Effects())
    assert (replica.group.log.term, replica.group.log.last_index > 0) == (LOSS_TERM, keeps_log)
    assert guard.may_vote(GROUP)


@pytest.mark.parametrize(
    ("entries", "outcome", "options", "has_diverged"),
    [
        (SAME, Outcome.ACCEPTED, {}, False),
        (WITH_AN_EMPTY_ENTRY, Outcome.ACCEPTED, {}, False),
        (WITH_A_WRITE, Outcome.ACCEPTED, {}, True),
        (WITH_A_WRITE, Outcome.INCOMPLETE, {}, True),
        (WITH_A_WRITE, Outcome.RETURNED, {"applied": 2}, False),
        (WITH_A_WRITE, Outcome.RETURNED, {"applied": 3}, True),
        (WITH_A_WRITE, Outcome.ACCEPTED, {"is_learner": False}, False),
        (WITH_A_WRITE, Outcome.ACCEPTED, {"term": 3}, False),
        ([*SAME, (LOSS_TERM, b"new")], Outcome.ACCEPTED, {}, False),
    ],
)
def test_returning_volume_with_writes_that_the_group_lacks_is_not_overwritten(entries, outcome, options, has_diverged):
    guard, replica = guarded(entries, outcome, **options)
    with pytest.raises(DivergenceError) if has_diverged else nullcontext():
        guard.check_new_leader(GROUP)
    assert replica.group.log.last_index == len(entries)


def test_trimmed_entry_after_the_kept_position_counts_as_a_write():
    guard, replica = guarded(WITH_AN_EMPTY_ENTRY, Outcome.ACCEPTED, applied=3)
    replica.group.log.trim(3)
    with pytest.raises(DivergenceError):
        guard.check_new_leader(GROUP)


@pytest.mark.parametrize(("applied", "last_index"), [(2, 3), (3, 0)])
def test_replica_starts_again_only_if_it_has_applied_an_empty_entry_that_the_group_lacks(applied, last_index):
    guard, replica = guarded(WITH_AN_EMPTY_ENTRY, Outcome.ACCEPTED, applied=applied)
    guard.check_new_leader(GROUP)
    assert (replica.group.log.last_index, replica.group.commit_index) == (last_index, min(applied, last_index))


@pytest.mark.parametrize(
    ("state", "has_data"), [("entries", True), ("empty", False), ("witness", False), ("partial snapshot", False)]
)
def test_only_a_replica_with_records_and_entries_reports_data(state, has_data):
    guard, replica = guarded([] if state == "empty" else SAME, is_witness=state == "witness")
    if state == "partial snapshot":
        replica.group.log.begin_snapshot(5, 1)
    assert guard.remains()[GROUP].has_data is has_data


@pytest.mark.parametrize(
    ("has_moved", "is_copy", "has_lost"), [(False, False, False), (True, False, True), (True, True, False)]
)
def test_replica_reports_a_loss_after_an_incomplete_move(has_moved, is_copy, has_lost):
    guard, replica = guarded(SAME, is_copy=is_copy)
    if has_moved:
        GroupLog(replica.engine.raft_log, GROUP, 1, move_epoch=7).record_takeover()
    assert guard.remains()[GROUP].has_lost is has_lost


@pytest.mark.parametrize("is_learner", [False, True])
def test_voter_without_entries_is_not_reported_as_a_new_replica(is_learner):
    """A learner that has lost nothing would show that the group has never committed an entry."""
    guard, _ = guarded([], is_learner=is_learner)
    assert guard.remains()[GROUP].is_learner is is_learner


def test_replica_keeps_its_vote_in_the_term_of_the_loss():
    guard, replica = guarded(SAME, Outcome.ACCEPTED, is_learner=False)
    replica.group.log.save_hard_state(LOSS_TERM, 2)
    before = replica.engine.raft_log.hard_state(GROUP)
    guard.poll(replica.now, replica.out, Effects())
    assert replica.engine.raft_log.hard_state(GROUP) == before


@pytest.mark.parametrize(("earlier_term", "has_diverged"), [(2, True), (1, False)])
def test_volume_is_compared_with_the_first_loss_that_it_has_missed(earlier_term, has_diverged):
    guard, _ = guarded(SAME, Outcome.ACCEPTED, earlier=((earlier_term, (1, 1)),))
    with pytest.raises(DivergenceError) if has_diverged else nullcontext():
        guard.check_new_leader(GROUP)
