"""The conditions ``missing_since`` and ``expect_expiry``, and the removals that a replica remembers for the first."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.core.transaction import Transaction, Write
from kvbus_modes.cp.raft import removals
from kvbus_modes.cp.raft.entries import deletion, make_record
from kvbus_modes.cp.raft.removals import RecentRemovals
from kvbus_modes.cp.requests.conditions import extended
from kvbus_modes.cp.requests.counters import PendingRecords
from kvbus_modes.cp.requests.transactions import build_request, evaluate

KEYSPACE, INDEX, NOW_MS = Keyspace(name="default", mode="cp"), 10, 1000
HEAD = KEYSPACE.engine_head(0)
KEY = HEAD + b"k"
COMMITTED, UNMET, CONFLICT = [b"committed"], [b"conflict", b"k"], [b"conflict"]


def request_for(revision=0, since=None, expiry=None, writes=None, rev_base=0):
    missing_since, expiries = ({} if each is None else {b"k": each} for each in (since, expiry))
    transaction = Transaction(
        [b"k"], {b"k": revision}, writes or {}, (), None, missing_since=missing_since, expiries=expiries
    )
    request = build_request(transaction, KEYSPACE, HEAD, 0, 1000)
    request.expected = extended(request.expected, transaction, rev_base)
    return request


def evaluated(request, record=None, removed_at=0, unapplied=()):
    """Return the writes and the final result of a transaction on one key, at the log index ``INDEX``."""
    records = PendingRecords(unapplied, INDEX - len(unapplied), lambda keys: [record] * len(keys))
    writes, results = evaluate(request, records, None, INDEX, NOW_MS, 1 << 20, None, {KEY: removed_at}.__getitem__)
    return writes, results[-1]


@pytest.mark.parametrize(
    ("since", "state", "status"),
    [
        (5, {}, COMMITTED),
        (5, {"removed_at": 5}, COMMITTED),
        (5, {"removed_at": 6}, UNMET),
        (5, {"unapplied": [deletion([KEY], NOW_MS)]}, UNMET),
        (5, {"unapplied": [deletion([HEAD + b"other"], NOW_MS)]}, COMMITTED),
        (5, {"record": make_record(6, b"expired", NOW_MS)}, UNMET),
        (5, {"record": make_record(6, b"alive", 0)}, CONFLICT),
        (INDEX - 1, {}, COMMITTED),
        (INDEX, {}, UNMET),
        (0, {"removed_at": 6, "record": make_record(6, b"expired", NOW_MS)}, COMMITTED),
        (0, {"record": make_record(6, b"alive", 0)}, CONFLICT),
    ],
)
def test_key_has_stayed_missing_only_if_nothing_has_written_it_since(since, state, status):
    writes, result = evaluated(request_for(since=since, writes={b"k": Write(b"new")}), **state)
    assert result[1] == status
    assert (writes.get(KEY) == (b"new", 0)) is (status == COMMITTED)


@pytest.mark.parametrize(
    ("since", "status"), [(0, COMMITTED), (5, UNMET), (100, UNMET), (101, UNMET), (102, COMMITTED)]
)
def test_no_key_has_stayed_missing_through_a_restore(since, status):
    assert evaluated(request_for(since=since, rev_base=100), removed_at=2)[1][1] == status


@pytest.mark.parametrize(("since", "revision"), [(None, 0), (0, INDEX), (5, INDEX)])
def test_transaction_without_writes_has_a_revision_only_with_missing_since(since, revision):
    assert evaluated(request_for(since=since)) == ({}, (revision, COMMITTED))


@pytest.mark.parametrize(("since", "writes"), [(None, {}), (0, {KEY: (None, 0)})])
def test_deletion_of_a_missing_key_is_a_removal_only_with_missing_since(since, writes):
    assert evaluated(request_for(since=since, writes={b"k": Write(None)}))[0] == writes


@pytest.mark.parametrize("stored", [0, 2000, 2001])
@pytest.mark.parametrize("expected", [0, 2000])
def test_key_must_have_the_expected_revision_and_expiry_time(stored, expected):
    request = request_for(7, expiry=expected)
    assert evaluated(request, make_record(7, b"v", stored))[1] == (0, COMMITTED if stored == expected else UNMET)
    assert evaluated(request, make_record(8, b"v", stored))[1] == (0, CONFLICT)


@pytest.mark.parametrize(("revision", "condition"), [(0, {"since": 0}), (7, {"expiry": 0})])
def test_extended_revision_matches_no_key_on_a_leader_that_reads_it_as_a_number(revision, condition):
    (expected,) = request_for(revision, **condition).expected
    assert int.from_bytes(expected, "little") >= 1 << 64


def test_unknown_condition_does_not_hold():
    request = request_for(7, expiry=0)
    request.expected = [request.expected[0][:8] + b"\3" + bytes(8)]
    assert evaluated(request, make_record(7, b"v", 0))[1] == (0, UNMET)


def test_condition_with_an_extension_of_another_length_is_a_conflict():
    request = request_for(7, expiry=0)
    request.expected = [request.expected[0] + b"\1"]
    assert evaluated(request, make_record(7, b"v", 0))[1] == (0, CONFLICT)


def remove(recent, first, *keys, group_id=0):
    """Apply one deletion for each key, together."""
    recent.advance(group_id, first, first + len(keys) - 1)
    recent.add(group_id, [deletion([key], NOW_MS) for key in keys], set(keys))


def test_each_removal_has_the_index_of_its_last_entry():
    recent = RecentRemovals()
    remove(recent, 1, b"a", b"b", b"a", b"c")
    remove(recent, 5, b"d")
    recent.advance(0, 6, 9)
    assert [recent.latest(0, 9, key) for key in (b"a", b"b", b"c", b"d", b"never")] == [3, 2, 4, 5, 0]


def test_key_that_an_entry_names_without_removing_it_is_not_remembered():
    recent = RecentRemovals()
    recent.advance(0, 1, 2)
    recent.add(0, [deletion([b"a", b"written again"], NOW_MS), b""], {b"a"})
    assert (recent.latest(0, 2, b"a"), recent.latest(0, 2, b"written again")) == (1, 0)


def test_skipped_entries_may_have_removed_every_key(monkeypatch):
    monkeypatch.setattr(removals, "REMEMBERED_KEYS", 2)
    recent = RecentRemovals()
    remove(recent, 1, b"a", b"b")
    remove(recent, 3, b"c")
    assert recent.latest(0, 7, b"never") == 7
    remove(recent, 8, b"d")
    assert [recent.latest(0, 8, key) for key in (b"a", b"c", b"d", b"never")] == [7, 7, 8, 7]
    remove(recent, 9, b"e")
    assert recent.latest(0, 9, b"never") == 7


def test_forgotten_removals_count_for_every_key(monkeypatch):
    monkeypatch.setattr(removals, "REMEMBERED_KEYS", 3)
    recent, floors = RecentRemovals(), []
    for index in range(1, 11):
        remove(recent, index, b"%d" % index)
        floors.append(floor := recent.latest(0, index, b"never"))
        assert all(recent.latest(0, index, b"%d" % each) == max(each, floor) for each in range(1, index + 1))
    assert floors == [0, 0, 0, 0, 0, 3, 3, 3, 6, 6]


def test_groups_share_one_limit_and_forget_only_their_own_removals(monkeypatch):
    monkeypatch.setattr(removals, "REMEMBERED_KEYS", 3)
    recent, idle_group = RecentRemovals(), 9
    recent.advance(idle_group, 1, 5)
    for group_id in range(6):
        remove(recent, 1, b"a", group_id=group_id)
        recent.advance(group_id, 2, 5)
    assert [recent.latest(group_id, 5, b"never") for group_id in (*range(6), idle_group)] == [1, 1, 1, 0, 0, 0, 0]
    assert [recent.latest(group_id, 5, b"a") for group_id in range(6)] == [1] * 6
