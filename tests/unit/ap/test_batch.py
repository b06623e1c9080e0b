"""Quorum tracking for a batch, in which each response and each lost link counts once."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.core.keyspace import Keyspace
from kvbus.core.links import Links
from kvbus.core.locator import Located
from kvbus.core.quorum import ReplicaSet, Requirement
from kvbus.core.request import DEFAULT_OPTIONS, RequestColumns
from kvbus.core.types import BatchId, NodeIndex
from kvbus_modes.ap.batch import LINGER_SECONDS, Batch
from kvbus_modes.ap.coordinator.reads import ReadBatch

NODES = tuple(NodeIndex(i) for i in range(3))
REPLICAS = ReplicaSet(NODES, 0b111, {"dc1": 0b111})


def batch(count: int, *, is_strict: bool, awaited: int = 0b111) -> Batch:
    columns = RequestColumns("put", "default", DEFAULT_OPTIONS)
    made = Batch(BatchId(1), columns, REPLICAS, Requirement(((0b111, count),), is_strict), 10.0)
    made.awaited = awaited
    return made


def test_the_deadline_leaves_time_for_the_answer() -> None:
    assert batch(2, is_strict=True).deadline == 10.0 + 4.5


@given(st.integers(1, 4), st.booleans(), st.integers(0, 7), st.lists(st.tuples(st.integers(0, 2), st.booleans())))
def test_quorum_state_follows_from_received_and_pending_responses(
    count: int, is_strict: bool, responsive: int, happenings: list[tuple[int, bool]]
) -> None:
    tally = batch(count, is_strict=is_strict)
    first: dict[int, bool] = {}
    for node, answered in happenings:
        took = tally.mark_answered(NodeIndex(node)) if answered else tally.mark_lost(NodeIndex(node))
        assert took is (node not in first)
        first.setdefault(node, answered)
        assert tally.answered | tally.awaited | tally.lost == 0b111
        assert tally.answered.bit_count() + tally.awaited.bit_count() + tally.lost.bit_count() == 3
    answers = sum(first.values())
    if answers >= count:
        expected = "met"
    elif is_strict:
        expected = "pending" if answers + 3 - len(first) >= count else "failed"
    else:
        waiting = [node for node in range(3) if node not in first and responsive >> node & 1]
        expected = "pending" if waiting else "failed"
    assert ("met" if tally.is_met() else "pending" if tally.may_be_met(responsive) else "failed") == expected


def test_releasing_a_batch_cancels_one_expected_response_per_peer() -> None:
    links = Links(NODES[0], 3)
    for node in NODES[1:]:
        links.set(node, True)
        links.sent(node, 10.0)
    links.sent(NODES[2], 10.0)
    tally = batch(2, is_strict=False, awaited=0b011)
    tally.release(links)
    assert tally.awaited == 0
    links.record_frame(NODES[1], 10.1)
    links.record_frame(NODES[2], 10.1)
    assert links.responsive(11.0) == 0b011


def test_a_retired_batch_waits_a_second_for_late_answers_and_never_longer_than_its_deadline() -> None:
    early, late = batch(2, is_strict=True), batch(2, is_strict=True)
    early.retire(11.0)
    first = early.deadline
    assert 11.0 + 0.9 * LINGER_SECONDS < first <= 11.0 + LINGER_SECONDS
    assert early.awaited == 0b111
    early.retire(13.0)
    assert early.deadline == first
    late.retire(14.0)
    assert late.deadline == 14.5


def test_a_retired_read_keeps_neither_operations_nor_records() -> None:
    columns = RequestColumns("get", "default", DEFAULT_OPTIONS)
    columns.keys = [b"k"]
    located = Located(REPLICAS, columns, [b"engine key"])
    read = ReadBatch(BatchId(1), located, Requirement(((0b111, 2),), False), 10.0, keyspace=Keyspace(name="default"))
    read.awaited = 0b111
    strange: list[list[bytes | None]] = [[], [None, None], [b"no record"]]
    assert not any(read.add_response(NODES[1], records) for records in strange)
    assert read.add_response(NODES[1], [None])
    read.retire(10.1)
    assert (read.columns.keys, read.keys, read.responses) == ([], [], {})
    assert read.mark_answered(NODES[2])


@pytest.mark.parametrize(("answered", "lost"), [(0b001, 0), (0, 0b001), (0b100, 0b100), (0b1000, 0)])
def test_a_quorum_is_not_evaluated_if_a_node_counts_twice_or_is_no_replica(answered: int, lost: int) -> None:
    tally = batch(2, is_strict=True, awaited=0b011)
    tally.answered, tally.lost = answered, lost
    with pytest.raises(AssertionError):
        tally.check_invariants()
