"""The state of typed keys: concurrent writes, removals, TTLs, the size limit and the codec."""

from functools import reduce
from math import inf

import pytest

from kvbus.core.typed.values import ABSENT, TypedValue, decode_value, encode_value
from kvbus.core.typed.writes import Edit, Increment, Result, Touch, decode_write
from kvbus.errors import BadRequest, TooLarge, WrongType
from kvbus_modes.ap.versions.expiry import dead_since
from kvbus_modes.ap.versions.record import decode_record, encode_record
from kvbus_modes.ap.versions.siblings import merge
from kvbus_modes.ap.versions.typed import fold
from kvbus_modes.ap.versions.typed_writes import WriteContext, apply_writes
from tests.unit.ap.typed_replica import NOW, Replica, add

pytestmark = pytest.mark.tier("data")


def remove(*members):
    return Edit(False, dict.fromkeys(members))


def set_field(name, value):
    return Edit(True, {name: value})


def only_member(member):
    return TypedValue(members=frozenset([member]))


def sync(*replicas):
    record = reduce(merge, [each.record for each in replicas if each.record])
    for each in replicas:
        each.record = record


@pytest.fixture
def a():
    return Replica(1)


@pytest.fixture
def b():
    return Replica(2)


def test_concurrent_increments_add_up(a, b):
    assert a.write(Increment(2), Increment(3)) == [Result(2), Result(5)]
    b.write(Increment(-1))
    sync(a, b)
    assert a.write(Increment(10)) == [Result(14)]


def test_writes_of_one_batch_form_one_version(a):
    a.write(*[Increment(1)] * 64)
    assert [sibling.dot for sibling in decode_record(a.record)] == [((1, 1), 1)]
    assert a.read().value == b"64"


def test_new_epoch_has_its_own_share(a):
    a.write(Increment(1))
    old = a.record
    a.write(Increment(10))
    lost, a.record = a.record, old
    a.lease.end()
    a.write(Increment(100))
    assert fold(merge(a.record, lost), NOW).number == 111


def test_delete_removes_only_observed_increments(a, b):
    b.write(Increment(100))
    sync(a, b)
    a.write(ABSENT)
    b.write(Increment(1))
    assert not a.read()
    assert dead_since(a.record) == NOW
    sync(a, b)
    assert a.read().value == b"1"


def test_removed_member_stays_removed_and_concurrent_add_wins(a, b):
    assert a.write(add(b"x", b"y"), add(b"y")) == [Result(added=2), Result()]
    sync(a, b)
    assert a.write(remove(b"x", b"y", b"absent")) == [Result(removed=2)]
    assert decode_record(a.record)[0].value is None
    b.write(add(b"y", b"z"))
    sync(a, b)
    assert a.read().members == {b"y", b"z"}


def test_last_write_of_a_field_wins(a, b):
    b.write(Edit(True, {b"city": b"Rome", b"zip": b"1"}))
    a.write(set_field(b"city", b"Oslo"))
    sync(a, b)
    assert a.read().fields == {b"city": b"Oslo", b"zip": b"1"}


def test_concurrent_puts_of_a_number_do_not_add_up(a, b):
    a.write(TypedValue(b"10"))
    b.write(TypedValue(b"10"))
    sync(a, b)
    assert a.write(Increment(1)) == [Result(11)]


def test_concurrent_writes_of_different_types_lose_nothing(a, b):
    a.write(Increment(1))
    b.write(add(b"x"))
    sync(a, b)
    assert a.read() == TypedValue(b"1", frozenset([b"x"]))
    assert a.read().type == "mixed"


@pytest.mark.parametrize(
    ("first", "second", "error"),
    [
        (add(b"x"), Increment(1), WrongType),
        (add(b"x"), set_field(b"f", None), WrongType),
        (Increment(1), remove(b"x"), WrongType),
        (TypedValue(b"text"), Increment(1), BadRequest),
        (Increment(2**63 - 1), Increment(1), BadRequest),
        (add(b"x"), add(b"y", bytes(10_240)), TooLarge),
    ],
)
def test_rejected_write_changes_nothing(a, first, second, error):
    a.write(first)
    before = a.record
    assert [type(result) for result in a.write(second)] == [error]
    assert a.record == before


def test_full_sets_merge_and_still_accept_removals(a, b):
    for replica, prefix in ((a, b"a"), (b, b"b")):
        replica.write(add(*[b"%b%015d" % (prefix, number) for number in range(320)]))
        assert type(replica.write(add(b"x"))[0]) is TooLarge
    sync(a, b)
    assert a.write(remove(b"b%015d" % 0), add(b"a%015d" % 0)) == [Result(removed=1), Result()]
    assert len(a.read().members) == 639


def test_write_without_ttl_keeps_the_ttl_and_put_drops_it(a):
    a.write(add(b"x"), expiry_ms=2000)
    a.write(add(b"y"))
    assert fold(a.record, NOW).expiry_ms == 2000
    assert not a.read(2000)
    a.write(TypedValue(b"v"))
    assert fold(a.record, NOW).expiry_ms == inf


def test_touch_without_a_ttl_removes_the_ttl(a):
    a.write(add(b"x"), expiry_ms=2000)
    a.write(Touch())
    assert a.read(9000).members == {b"x"}


def test_increment_sets_a_ttl_only_on_a_new_counter(a):
    a.write(Increment(1), expiry_ms=2000)
    a.write(Increment(1), expiry_ms=3000)
    assert a.write(Increment(1), now=2000) == [Result(1)]
    assert a.read(9000).value == b"1"


def test_removal_in_an_expired_sibling_applies(a, b):
    a.write(add(b"x", b"y"))
    sync(a, b)
    a.write(remove(b"x"), expiry_ms=2000)
    b.write(add(b"z"))
    sync(a, b)
    assert a.read(3000).members == {b"y", b"z"}


def test_put_that_has_read_a_value_replaces_it_although_its_clock_is_behind(a, b):
    b.write(set_field(b"f", b"old"))
    a.record, _ = apply_writes(b.record, [set_field(b"f", b"new")], WriteContext(a.lease, 1, NOW))
    sync(a, b)
    assert b.read().fields == {b"f": b"new"}


@pytest.mark.parametrize("value", [b"", b"\x02", b"\x01", b"\x01\x80", b"\x01\x85\x80\x81\x01\x80\x80\xf6"])
def test_malformed_state_is_rejected(a, value):
    a.write(add(b"x"))
    record = encode_record([decode_record(a.record)[0]._replace(value=value)])
    with pytest.raises(ValueError, match=r"typed state|unpack"):
        fold(record, NOW)


def test_values_and_edits_survive_their_encoding():
    mixed = TypedValue(b"", frozenset([b"", b"x"]), {b"f": b""})
    for typed in (mixed, TypedValue(encode_value(mixed)), ABSENT):
        assert decode_value(encode_value(typed)) == typed == decode_write(encode_value(typed))
    for edit in (add(b"x"), remove(b"x"), Edit(True, {b"a": None, b"b": b""})):
        assert decode_write(edit.encode()) == edit
