"""The repeat of a write removes what its coordinator had missed, and nothing that was written after it."""

import pytest

from kvbus.core.typed.values import TypedValue
from kvbus.core.typed.writes import Edit, Increment
from kvbus_modes.ap.versions.siblings import merge
from kvbus_modes.ap.versions.typed import fold
from tests.unit.ap.typed_replica import NOW, Replica, add

DELETE = TypedValue()


def put(value):
    return TypedValue(value=value)


def fields(**values):
    return Edit(True, {name.encode(): value for name, value in values.items()})


def remove(member):
    return Edit(False, {member: None})


def result_of(*writes):
    replica = Replica(9)
    for each in writes:
        replica.write(each)
    return replica.read()


@pytest.mark.parametrize("is_missed_write_newer", [False, True])
@pytest.mark.parametrize(
    ("missed", "write"),
    [
        (put(b"old"), put(b"new")),
        (put(b"old"), DELETE),
        (add(b"a"), put(b"new")),
        (Increment(5), DELETE),
        (add(b"a", b"b"), remove(b"a")),
        (add(b"a", b"b"), add(b"a")),
        (fields(a=b"old", b=b"old"), fields(a=b"new")),
        (fields(a=b"old", b=b"old"), fields(a=None)),
    ],
)
def test_repeat_has_the_effect_that_the_write_would_have_had_after_the_missed_one(missed, write, is_missed_write_newer):
    coordinator, other = Replica(1), Replica(2)
    steps = [(other, missed), (coordinator, write)]
    for replica, each in reversed(steps) if is_missed_write_newer else steps:
        replica.write(each)
    coordinator.repeat(other.record)
    assert fold(merge(coordinator.record, other.record), NOW).typed_value() == result_of(missed, write)


@pytest.mark.parametrize(
    ("missed", "write", "later"),
    [
        (put(b"old"), put(b"new"), put(b"later")),
        (put(b"old"), put(b"new"), DELETE),
        (put(b"old"), DELETE, add(b"later")),
        (Increment(5), DELETE, Increment(1)),
        (add(b"a"), remove(b"a"), add(b"a")),
        (fields(a=b"old", b=b"old"), fields(a=b"new"), fields(a=b"later")),
        (fields(a=b"old", b=b"old"), fields(a=b"new"), fields(a=None)),
    ],
)
def test_repeat_spares_a_write_that_the_coordinator_has_made_since(missed, write, later):
    coordinator, other = Replica(1), Replica(2)
    other.write(missed)
    coordinator.write(write)
    first = coordinator.last
    coordinator.write(later)
    coordinator.repeat(other.record, first)
    assert fold(merge(coordinator.record, other.record), NOW).typed_value() == result_of(missed, write, later)


@pytest.mark.parametrize(("write", "later"), [(put(b"1"), put(b"2")), (fields(a=b"1"), fields(a=b"2"))])
def test_repeat_spares_a_write_that_has_replaced_it_on_another_replica(write, later):
    coordinator, other = Replica(1), Replica(2)
    coordinator.write(write)
    other.record = coordinator.record
    other.write(later)
    coordinator.repeat(other.record)
    assert fold(merge(coordinator.record, other.record), NOW).typed_value() == result_of(later)


@pytest.mark.parametrize(
    ("missed_expiry_ms", "write", "expiry_ms", "is_alive"),
    [(NOW + 10, put(b"new"), None, True), (None, put(b"new"), NOW + 10, False), (None, remove(b"a"), NOW + 10, False)],
)
def test_repeat_leaves_the_ttl_of_the_write(missed_expiry_ms, write, expiry_ms, is_alive):
    coordinator, other = Replica(1), Replica(2)
    other.write(add(b"a", b"b"), expiry_ms=missed_expiry_ms)
    coordinator.write(write, expiry_ms=expiry_ms)
    coordinator.repeat(other.record)
    assert coordinator.read(NOW + 9)
    assert bool(coordinator.read(NOW + 10)) is is_alive
