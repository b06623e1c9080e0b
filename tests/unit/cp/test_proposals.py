"""A leader evaluates each write on the records that its log, including the writes before it, produces."""

from dataclasses import replace
from functools import partial
from itertools import product
from types import SimpleNamespace

import pytest

from kvbus.consensus.messages import AppendEntries
from kvbus.core.keyspace import Keyspace
from kvbus.core.topology.restores import RestoredKeys
from kvbus.core.transaction import Transaction, Write
from kvbus.core.typed.writes import INCREMENT
from kvbus.errors import BadRequest, PossiblyUndone
from kvbus_modes.cp.raft import entries
from kvbus_modes.cp.raft.receipts import ReceiptKeys, stored_hours
from kvbus_modes.cp.raft.removals import RecentRemovals
from kvbus_modes.cp.requests.group_request import Load, Puts, Updates
from kvbus_modes.cp.requests.proposals import ProposalBuilder
from kvbus_modes.cp.requests.transactions import build_request
from tests.unit.consensus.stepped_replica import leader_with_commit

KEYSPACE, NOW_MS, NEVER = Keyspace(name="default", mode="cp"), 1_700_000_000_000, 0
HEAD, HOUR_MS = KEYSPACE.engine_head(0), 3_600_000


def puts(kind, key, value, ttl_ms=0):
    return Puts(KEYSPACE.space, 0, 1000, kind, [HEAD + key], [value], [None], ttl_ms)


def txn(writes=None, reads=(), once=None, retires_id=False, mark=None):
    writes = writes or {}
    transaction = Transaction(sorted({*reads, *writes}), {}, writes, reads, once, retires_id, mark=mark)
    return build_request(transaction, KEYSPACE, HEAD, 0, 1000)


class Leader:
    """A leader whose entries stay unapplied."""

    def __init__(self):
        self.replica, self.term = leader_with_commit()
        limits = SimpleNamespace(transaction_bytes=1 << 20, collection_bytes=1 << 20)
        receipt_keys = ReceiptKeys(1, stored_hours=partial(stored_hours, self.replica.engine))
        self.topology = SimpleNamespace(restores={}, placements={})
        removals = RecentRemovals()
        self.builder = ProposalBuilder(self.replica.engine, self.topology, receipt_keys, lambda space: limits, removals)

    def propose(self, *requests, time_ms=NOW_MS):
        """Propose requests that arrive together, and return the results that the leader has computed for them."""
        pending = [SimpleNamespace(group_request=each, results=None) for each in requests]
        self.replica.propose(*self.builder.build(pending, self.replica.group, time_ms)[0])
        return [each.results for each in pending]

    def records(self):
        """Return the value and the expiry time that the log gives each key."""
        log = self.replica.group.log
        records = entries.apply(log.entries(1, log.last_index), 1, lambda keys: [None] * len(keys)).records
        return {
            key.removeprefix(HEAD): (*entries.read_record(record, 0)[1], entries.expiry_of(record))
            for key, record in records.items()
            if record
        }


def test_writes_that_arrive_together_have_the_effect_of_writes_that_arrive_one_by_one():
    writes = [
        puts("put", b"a", b"1", ttl_ms=50),
        puts("put", b"b", b"2", ttl_ms=50),
        puts("touch", b"a", None, ttl_ms=50),
        puts("keep_ttl", b"a", b"3", ttl_ms=70),
        txn({b"a": Write(b"4", 90, keep_ttl=True)}),
        txn({b"a": Write(None), b"b": Write(b"5", 20), b"c": Write(b"6", 30)}, reads=[b"a"]),
    ]

    def values_read(results):
        return [each and [values for _, values in each] for each in results]

    for requests in product(writes, repeat=3):
        together, apart = Leader(), Leader()
        results = together.propose(*requests), [apart.propose(each)[0] for each in requests]
        assert (together.records(), values_read(results[0])) == (apart.records(), values_read(results[1])), requests


def test_transaction_reads_the_revision_that_an_earlier_one_of_its_step_has_written():
    first, second, third = Leader().propose(*[txn({b"a": Write(b"1")}, reads=[b"a"])] * 3)
    assert [second[0][0], third[0][0]] == [first[-1][0], second[-1][0]] == [2, 3]


@pytest.mark.parametrize("write", [puts("keep_ttl", b"a", b"new", 70), txn({b"a": Write(b"new", 70, keep_ttl=True)})])
@pytest.mark.parametrize(("age_ms", "expires_at_ms"), [(None, NOW_MS + 70), (49, NOW_MS + 1), (50, NOW_MS + 70)])
def test_keep_ttl_gives_its_own_ttl_only_to_a_key_that_is_absent_or_has_expired(write, age_ms, expires_at_ms):
    leader = Leader()
    if age_ms:
        leader.propose(puts("put", b"a", b"old", ttl_ms=50), time_ms=NOW_MS - age_ms)
    leader.propose(write)
    assert leader.records() == {b"a": (b"new", expires_at_ms)}


def test_transaction_removes_a_key_that_it_has_found_expired():
    """The key could otherwise reappear under a leader whose clock is behind."""
    leader = Leader()
    leader.propose(puts("put", b"a", b"old", ttl_ms=50), time_ms=NOW_MS - 50)
    leader.propose(txn(reads=[b"a"]))
    assert leader.records() == {}


@pytest.mark.parametrize("expiries", [[NEVER, NEVER], [NOW_MS + 50, NEVER], [NOW_MS + 50, NOW_MS + 30]])
def test_load_and_transaction_give_each_key_its_own_expiry_time(expiries):
    load = Load(KEYSPACE.space, 0, 1000, [HEAD + b"a", HEAD + b"b"], [b"1", b"2"], expiries)
    ttls = [each and each - NOW_MS for each in expiries]
    for request in (load, txn({b"a": Write(b"1", ttls[0]), b"b": Write(b"2", ttls[1]), b"c": Write(None)})):
        leader = Leader()
        leader.propose(request)
        assert leader.records() == {b"a": (b"1", expiries[0]), b"b": (b"2", expiries[1])}
        (entry,) = leader.replica.group.log.entries(2, 2)
        assert entries.decode(entry).expires_at_ms == min(filter(None, expiries), default=NEVER)
        assert set(*entries.apply([entry], 2, None).outcomes) == {2}


@pytest.mark.parametrize(("retires_id", "is_applied"), [(False, True), (True, False)])
def test_transaction_without_writes_uses_up_its_id_only_if_it_retires_it(retires_id, is_applied):
    leader = Leader()
    leader.propose(txn(reads=[b"a"], once=b"id", retires_id=retires_id))
    leader.propose(txn({b"a": Write(b"late")}, once=b"id"))
    assert (b"a" in leader.records()) is is_applied


def test_reelected_leader_does_not_see_its_entries_that_were_overwritten():
    leader, read = Leader(), txn(reads=[b"a"])
    leader.propose(puts("put", b"a", b"overwritten"))
    assert leader.propose(read)[0][0][1] == [b"overwritten"]
    kept = entries.change_of({HEAD + b"a": (b"kept", NEVER)}, NOW_MS).encode()
    leader.replica.hear(1, AppendEntries(leader.term + 1, 1, leader.term, (leader.term + 1,), (kept,), 1))
    leader.replica.commit()
    leader.replica.leader_state()
    assert leader.propose(read)[0][0][1] == [b"kept"]


def test_entry_of_a_later_format_is_never_applied():
    with pytest.raises(ValueError, match="version 5"):
        entries.decode(b"\5" + entries.deletion([b"a"], NOW_MS)[1:])


@pytest.mark.parametrize("writes", [{}, {b"missing": Write(None)}], ids=["read", "read and deleted"])
def test_transaction_deletes_no_key_that_it_has_found_missing(writes):
    """A watch would report the deletion of a key that has never existed."""
    leader = Leader()
    leader.propose(txn({b"other": Write(b"1"), **writes}, reads=[b"missing"]))
    log = leader.replica.group.log
    applied = entries.apply(log.entries(1, log.last_index), 1, lambda keys: [None] * len(keys))
    assert list(applied.records) == [HEAD + b"other"]


@pytest.mark.parametrize(("first_ms", "retry_ms"), [(0, 0), (0, HOUR_MS), (HOUR_MS, 0), (NOW_MS + 2 * HOUR_MS, NOW_MS)])
def test_unapplied_id_counts_once_in_the_first_hour_of_1970_and_after_the_time_is_set_back(first_ms, retry_ms):
    leader = Leader()
    leader.propose(txn({b"a": Write(b"first")}, once=b"id"), time_ms=first_ms)
    leader.propose(txn({b"a": Write(b"retry")}, once=b"id"), time_ms=retry_ms)
    assert leader.records()[b"a"] == (b"first", NEVER)


def test_id_that_another_leader_has_stored_under_a_later_hour_counts_once():
    leader, other = Leader(), Leader()
    leader.propose(txn({b"b": Write(b"v")}, once=b"earlier id"))
    other.propose(txn({b"a": Write(b"first")}, once=b"id"), time_ms=NOW_MS + 5 * HOUR_MS)
    log, term = leader.replica.group.log, leader.term + 1
    (entry,) = other.replica.group.log.entries(2, 2)
    leader.replica.hear(1, AppendEntries(term, log.last_index, leader.term, [term], [entry], 0))
    leader.replica.leader_state()
    leader.propose(txn({b"a": Write(b"retry")}, once=b"id"))
    assert leader.records()[b"a"] == (b"first", NEVER)


def test_an_id_replays_unless_a_later_restore_has_selected_one_of_its_keys():
    def statuses(*requests):
        lasts = [leader.propose(each)[0][-1] for each in requests]
        return [each.code if isinstance(each, PossiblyUndone) else each[1][0].decode() for each in lasts]

    leader = Leader()
    early, other, late = (txn({key: Write(b"1")}, once=key) for key in (b"a/1", b"b/1", b"a/2"))
    assert statuses(early, other) == ["committed"] * 2
    restores = [RestoredKeys("default", b"c/", 4), RestoredKeys("default", b"a/", 5)]
    leader.topology.restores[KEYSPACE.space] = restores
    assert statuses(early, other, late, late) == ["possibly_undone", "replayed", "committed", "replayed"]
    restores.append(RestoredKeys("default", b"a/2", 6))
    assert statuses(late) == ["possibly_undone"]


def status_with_placement_one(leader, once, *keys, mark=None):
    transaction = Transaction([*keys], {}, dict.fromkeys(keys, Write(b"1")), (), once, mark=mark)
    last = leader.propose(build_request(transaction, replace(KEYSPACE, placement="one"), HEAD, 0, 1000))[0][-1]
    return "refused" if isinstance(last, BadRequest) else last[1][0].decode()


@pytest.mark.parametrize(
    ("once", "first", "second", "status"),
    [
        (b"order-45", [b"{acme}a"], [b"{bolt}a"], "refused"),
        (b"order-45", [b"{acme}a", b"total"], [b"total", b"{bolt}a"], "refused"),
        (b"order-2027-00045", [b"{acme}a"], [b"{bolt}a"], "refused"),
        (b"%032d" % 45, [b"{acme}a"], [b"{bolt}a"], "refused"),
        (b"9f1c2b6e-0d3a-5c55-8e7b-5a6d4f3e2c10", [b"{acme}a"], [b"{bolt}a"], "refused"),
        (b"9f1c2b6e0d3a3c558e7b5a6d4f3e2c10", [b"{acme}a"], [b"{bolt}a"], "refused"),
        (b"00000000-0000-0000-0000-000000000045", [b"{acme}a"], [b"{bolt}a"], "refused"),
        (b"order-45", [b"{acme}a", b"mail/{#}1@"], [b"{bolt}a", b"mail/{#}2@"], "refused"),
        (b"order-45", [b"{acme}a"], [b"mail/{#}2@"], "replayed"),
        (b"order-45", [b"mail/{#9f1c}1"], [b"{acme}a"], "replayed"),
        (b"019f1c2b-0d3a-7c55-8e7b-5a6d4f3e2c10", [b"{new1}a"], [b"{new2}a"], "replayed"),
        (b"order-45", [b"{acme}a"], [b"{acme}b"], "replayed"),
        (b"order-45", [b"{new1}a", b"{acme}a"], [b"{new2}a", b"{acme}a"], "replayed"),
        (b"order-45", [b"{acme}a"], [b"plain"], "replayed"),
        (b"order-45", [b"plain"], [b"{acme}a"], "replayed"),
        (b"9F1C2B6E-0D3A-4C55-8E7B-5A6D4F3E2C10", [b"{new1}a"], [b"{new2}a"], "replayed"),
        (b"9f1c2b6e0d3a4c558e7b5a6d4f3e2c10", [b"{new1}a"], [b"{new2}a"], "replayed"),
        (bytes.fromhex("9f1c2b6e0d3a4c558e7b5a6d4f3e2c10"), [b"{new1}a"], [b"{new2}a"], "replayed"),
    ],
)
def test_id_that_is_no_random_uuid_is_refused_if_it_returns_with_only_other_tags(once, first, second, status):
    leader = Leader()
    assert status_with_placement_one(leader, once, *first, mark=b"own") == "committed"
    records = leader.records()
    assert (status_with_placement_one(leader, once, *second), leader.records()) == (status, records)
    assert status_with_placement_one(leader, once, *first, mark=b"own") == "committed"


def test_receipt_without_tags_replays_for_any_tag(monkeypatch):
    """Version 0.12.0 writes such receipts."""
    leader = Leader()
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr("kvbus_modes.cp.requests.transactions.owners_of", lambda once, keys: b"")
        assert status_with_placement_one(leader, b"order-45", b"{acme}a") == "committed"
    assert status_with_placement_one(leader, b"order-45", b"{bolt}a") == "replayed"


def test_only_a_copy_with_the_mark_of_the_receipt_is_no_replay():
    def results(once, *marks):
        requests = [txn({b"a": Write(b"1")}, once=once, mark=mark) for mark in marks]
        return [leader.propose(each)[0][-1] for each in requests]

    leader = Leader()
    committed, *repetitions = results(b"marked", b"own", b"own", b"other", None, b"own")
    replayed = committed[0], [b"replayed"]
    assert repetitions == [committed, replayed, replayed, committed]
    assert [status for _, (status,) in results(b"plain", None, None, b"own")] == [b"committed", *[b"replayed"] * 2]
    leader.topology.restores[KEYSPACE.space] = [RestoredKeys("default", b"a", 5)]
    assert isinstance(results(b"marked", b"own")[0], PossiblyUndone)


@pytest.mark.parametrize("is_typed", [False, True])
def test_an_increment_replays_unless_a_later_restore_has_selected_its_key(is_typed):
    def undone(key, *ids):
        operands = [INCREMENT * is_typed + b"1"] * len(ids)
        (results,) = leader.propose(Updates(KEYSPACE.space, 0, 1000, is_typed, HEAD + key, operands, ids))
        return [isinstance(each, PossiblyUndone) for each in results]

    leader = Leader()
    assert undone(b"a/1", b"early") + undone(b"b/1", b"other") == [False, False]
    assert len(leader.records()) == 4, "a receipt needs no annex before the first restore"
    restores = [RestoredKeys("default", b"c/", 4), RestoredKeys("default", b"a/", 5)]
    leader.topology.restores[KEYSPACE.space] = restores
    assert undone(b"a/1", b"early", b"late", b"late") == [True, False, False]
    assert undone(b"a/1", b"late") + undone(b"b/1", b"other") == [False, False]
    assert leader.records()[b"a/1"][0].endswith(b"2")
    restores.append(RestoredKeys("default", b"a/1", 6))
    assert undone(b"a/1", b"late") == [True]
