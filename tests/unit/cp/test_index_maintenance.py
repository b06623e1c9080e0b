"""The rules by which a replica keeps the entries of an index equal to its records, and a leader builds the index."""

from copy import copy
from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import pytest

from benchmarks.request_cost.tracer import Tracer
from kvbus.core.indexes.definition import Definition
from kvbus.core.keyspace import ALL_PARTITIONS
from kvbus.core.tick import Effects
from kvbus.errors import CorruptionError
from kvbus_modes.cp.indexes import builder
from kvbus_modes.cp.indexes.prefixes import PrefixTable
from kvbus_modes.cp.indexes.records import COMPLETE, Index, encode_marker, index_head, marker_key
from kvbus_modes.cp.raft.entries import Change, make_record
from tests.unit.consensus.stepped_replica import GROUP
from tests.unit.cp import indexed_leader
from tests.unit.cp.indexed_leader import (
    BY_RANK,
    HEAD,
    KEY,
    KEYSPACE,
    MARKER,
    OTHER,
    Leader,
    indexed,
    ranked,
    with_records,
)


def test_writes_outside_the_prefix_or_the_keyspace_get_no_entries():
    leader = indexed()
    for key in (HEAD + b"s/d", HEAD + b"t/e", HEAD + b"u/f", OTHER.engine_head(GROUP) + b"t/g"):
        leader.write(key, ranked(9))
    leader.apply()
    assert leader.keys() == [b"t/c", b"t/b", b"t/a", b"t/e"]


def test_markers_are_read_again_after_a_snapshot():
    leader, index = Leader(), Index(index_head(MARKER, 2), BY_RANK, COMPLETE)
    assert leader.listed() == []
    leader.write(MARKER, encode_marker([index]))
    leader.install({MARKER: make_record(2, encode_marker([index]), 0)}, 2)
    assert [each.head for each in leader.listed()] == [index.head]


def test_markers_are_read_again_for_another_replica_at_the_same_log_index():
    leader = indexed()
    leader.engine.purge([MARKER])
    assert leader.listed(copy(leader.log)) == []


def test_markers_are_read_again_after_a_rebuild_to_the_same_log_index():
    leader = indexed()
    leader.log.is_complete = False
    leader.indexes.remove_garbage(Effects())
    leader.engine.purge([MARKER])
    leader.log.is_complete = True
    assert leader.listed() == []


def test_batch_that_was_not_stored_has_the_same_records_when_it_is_repeated():
    leader = with_records()
    leader.step()
    leader.apply()
    leader.step()
    records = leader.batch()
    assert len(records) > 1
    assert leader.batch() == records


def test_user_key_is_no_marker_in_a_cluster_with_all_partitions():
    """Such a cluster has no hidden partitions, so a marker's key belongs to a user's record."""
    leader, record = Leader(), make_record(2, b"value", 0)
    leader.topology.partitions = ALL_PARTITIONS
    leader.write(MARKER, b"value")
    assert leader.batch() == {MARKER: record}


@pytest.mark.parametrize("key", [MARKER, KEY], ids=["marker", "record"])
@pytest.mark.parametrize("situation", ["three replicas", "target of a move", "replaced replica"])
def test_corruption_stops_a_replica_that_is_not_the_only_one(situation, key):
    leader = indexed(owners=3 if situation == "three replicas" else 1)
    if situation == "target of a move":
        del leader.groups[GROUP]
    elif situation == "replaced replica":
        leader.groups[GROUP] = SimpleNamespace(log=copy(leader.log))
    leader.write(KEY, ranked(-1))
    with leader.unreadable(key), pytest.raises(CorruptionError):
        leader.apply()
    leader.apply()
    assert leader.keys() == [b"t/a", b"t/c", b"t/b"]


@pytest.mark.parametrize("key", [MARKER, KEY], ids=["marker", "record"])
def test_only_replica_discards_an_index_that_it_cannot_maintain(key):
    leader = indexed(owners=1)
    leader.write(KEY, ranked(-1))
    with leader.unreadable(key):
        leader.apply()
    leader.indexes.forget()
    assert leader.listed() == []
    leader.build()
    assert leader.keys() == [b"t/a", b"t/c", b"t/b"]


def test_step_in_flight_does_not_revive_a_discarded_index():
    leader = with_records(owners=1)
    leader.write(MARKER, encode_marker([Index(index_head(MARKER, leader.log.last_index + 1), BY_RANK, COMPLETE)]))
    leader.apply()
    (index,) = leader.listed()
    leader.write(KEY, ranked(-1))
    leader.write(MARKER, encode_marker([index]))
    with leader.unreadable(KEY):
        leader.apply(leader.log.last_index - 1)
    leader.apply()
    assert leader.listed() == []


def test_index_is_not_revived_if_the_batch_that_has_started_it_has_discarded_it():
    leader = with_records(owners=1)
    index = Index(index_head(MARKER, leader.log.last_index + 1), BY_RANK)
    leader.write(MARKER, encode_marker([index]))
    leader.install({MARKER: b""}, index.number)
    leader.write(MARKER, encode_marker([index._replace(built_to=COMPLETE)]))
    leader.apply()
    assert leader.listed() == []


def test_entries_are_no_garbage_while_their_marker_is_unreadable():
    leader = indexed(owners=1)
    with leader.unreadable(MARKER):
        leader.indexes.remove_garbage(Effects())
    leader.indexes.forget()
    assert leader.keys() == [b"t/c", b"t/b", b"t/a"]


@pytest.mark.parametrize("situation", ["partial snapshot", "removal"])
def test_replica_with_partial_data_removes_no_garbage(situation):
    leader = indexed()
    (index,) = leader.listed()
    entries = leader.stored(*index.entry_range)
    leader.engine.purge([MARKER])
    leader.indexes.forget()
    if situation == "removal":
        leader.store.drop_later(GROUP)
    else:
        leader.log.is_complete = False
    leader.indexes.remove_garbage(Effects())
    assert leader.stored(*index.entry_range) == entries != {}


def test_replica_with_a_partial_snapshot_lists_no_ranges_for_digests():
    leader = indexed()
    assert leader.indexes.listed_ranges(KEYSPACE.space, GROUP) != []
    leader.log.is_complete = False
    assert leader.indexes.listed_ranges(KEYSPACE.space, GROUP) == []


def test_leader_applies_its_inherited_entries_before_its_first_step():
    leader = Leader()
    leader.write(MARKER, encode_marker([Index(index_head(MARKER, 2), BY_RANK)]))
    assert not leader.step()
    leader.apply()
    assert leader.step()


def test_leader_applies_each_step_before_the_next_one(monkeypatch):
    monkeypatch.setattr(builder, "_STEP_KEYS", 1)
    leader = with_records()
    for _ in range(3):
        assert [leader.step(), leader.step()] == [True, False]
        leader.apply()


def test_backfill_does_not_wait_for_later_writes():
    leader = with_records()
    leader.step()
    leader.apply()
    leader.write(KEY, ranked(-1))
    assert leader.step()


def test_leader_reports_a_corrupt_marker_and_proposes_nothing():
    leader = indexed()
    with leader.unreadable(MARKER):
        assert not leader.step()
    assert leader.corrupt_groups == [GROUP]


def test_backfill_reports_a_corrupt_record_and_does_not_pass_it(monkeypatch):
    def failing(*arguments):
        raise CorruptionError("unreadable", "table", 0)

    leader = with_records()
    leader.step()
    leader.apply()
    monkeypatch.setattr(builder, "take_slice", failing)
    assert not leader.step()
    assert leader.corrupt_groups == [GROUP]


@pytest.mark.parametrize(
    ("key", "value", "is_touch", "needs_room"),
    [
        pytest.param(KEY, b"{}", False, True, id="put"),
        pytest.param(KEY, None, True, True, id="touch"),
        pytest.param(MARKER, b"[]", False, True, id="step"),
        pytest.param(KEY, None, False, False, id="delete"),
        pytest.param(HEAD + b"u/a", b"{}", False, False, id="other prefix"),
        pytest.param(OTHER.engine_head(GROUP) + b"t/a", b"{}", False, False, id="other keyspace"),
        pytest.param(marker_key(OTHER.space, GROUP), None, False, False, id="drop of the last index"),
    ],
)
def test_only_changes_that_add_entries_wait_for_disk_space(key, value, is_touch, needs_room):
    change = Change([key], [value], [None], is_touch=is_touch)
    assert (Leader().builder.growth_bytes(GROUP, change) > 0) == needs_room


def test_prefix_table_finds_exactly_the_prefixes_of_a_key():
    words = [bytes(word) for length in range(4) for word in product(b"\0a\xff", repeat=length)]
    prefixes = [*words[1::3], *words[1:5]]
    table = PrefixTable(prefixes)
    for key in [*words, b"a" + b"\xff" * 1023]:
        assert table.numbers(HEAD + key) == tuple(at for at, each in enumerate(prefixes) if key.startswith(each))


def test_write_runs_no_more_code_beside_indexes_of_other_prefixes(monkeypatch):
    def bytecodes(others):
        texts = [Definition(f"{'az'[number % 2]}{number}/", BY_RANK.fields).text for number in range(others)]
        monkeypatch.setattr(indexed_leader, "KEYSPACE", replace(KEYSPACE, indexes=(BY_RANK.text, *texts)))
        leader, tracer = indexed(), Tracer("node")
        assert len(leader.listed()) == others + 1
        for rank in (7, 8):
            leader.write(KEY, ranked(rank))
            tracer.reset(is_enabled=True)
            tracer.run(leader.apply)
        return tracer.totals()[0]

    alone = bytecodes(0)
    assert 0 < bytecodes(63) <= 1.1 * alone
