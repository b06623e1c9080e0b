"""The checker of counters, sets and maps rejects each kind of violation and accepts what concurrency permits."""

from math import inf

import pytest

from kvbus.torture.checks.typed import TypedOperation, check_typed


def op(kind, slot="", value="", **changes):
    return {"kind": kind, "slot": slot, "value": value, "outcome": "ok", **changes}


def read(found, **changes):
    return op("read", found=found, **changes)


def verdict(steps, final, is_linearizable=False):
    """Run the steps one after another, unless a step has its own times."""
    steps = [*steps, read(final, is_final=True)]
    history = [TypedOperation(key="k", **{"start": 2 * at, "end": 2 * at + 1, **each}) for at, each in enumerate(steps)]
    return check_typed(history, is_linearizable=is_linearizable)


UNKNOWN = {"outcome": "unknown", "end": inf}
ONE, MINUS_FOUR, ADD, REMOVE = op("incr", "1"), op("incr", "-4"), op("add", "a"), op("remove", "a")
A = {"a": ""}


@pytest.mark.parametrize(
    ("steps", "final", "reason"),
    [
        ([ONE, MINUS_FOUR], 1, "lacks the acknowledged incr -4"),
        ([ONE | {"is_strict": False}], 0, "lacks"),
        ([ONE, MINUS_FOUR], -7, "increment by -4 2 times"),
        ([ONE | UNKNOWN], 2, "2 times"),
        ([ONE], 17, "not a sum"),
        ([ONE | {"found": 0}], 1, "without its own amount"),
        ([ONE | {"outcome": "failed"}], 1, "rejected or never written"),
        ([ONE, op("delete"), MINUS_FOUR], -3, "had removed it"),
        ([ONE, op("delete"), MINUS_FOUR], 0, "lacks"),
        ([ADD, read({})], A, "lacks"),
        ([ADD, REMOVE], A, "had removed it"),
        ([ADD, REMOVE, read(A)], {}, "had removed it"),
        ([ADD | UNKNOWN, REMOVE | {"is_strict": False, "has_removed": True}], A, "had removed it"),
        ([ADD, REMOVE, ADD], {}, "lacks"),
        ([ADD, REMOVE | {"outcome": "failed"}], {}, "lacks"),
        ([op("set", "a", "1"), op("set", "a", "2")], {"a": "1"}, "had removed it"),
        ([op("set", "a", "1", end=3), op("set", "a", "2")], {}, "lacks"),
    ],
)
def test_a_violation_is_found(steps, final, reason):
    found = verdict(steps, final)
    assert found.ok is False
    assert reason in found.reason


@pytest.mark.parametrize(
    ("steps", "finals"),
    [
        ([ONE, MINUS_FOUR | UNKNOWN], [1, -3]),
        ([ONE | {"is_durable": False}], [0, 1]),
        ([ONE | {"end": 3}, op("delete")], [0, 1]),
        ([ADD | {"is_strict": False}, read({})], [A]),
        ([ADD, REMOVE | {"is_strict": False}], [A, {}]),
        ([REMOVE | UNKNOWN, ADD], [A, {}]),
        ([ADD | UNKNOWN, ADD, REMOVE | {"has_removed": True}], [A, {}]),
        ([op("set", "a", "1", end=3), op("set", "a", "2")], [{"a": "1"}, {"a": "2"}]),
    ],
)
def test_a_permitted_result_passes(steps, finals):
    assert [verdict(steps, final).ok for final in finals] == [True] * len(finals)


def test_only_a_cp_read_commits_a_write_whose_reply_was_lost():
    steps = [ADD | UNKNOWN, read(A), read({})]
    assert verdict(steps, A).ok
    assert not verdict(steps, A, is_linearizable=True).ok


def test_a_key_without_a_final_read_fails():
    assert not check_typed([TypedOperation(key="k", **ADD)], is_linearizable=False).ok


def test_only_a_cp_increment_must_return_the_current_total():
    steps = [ONE, MINUS_FOUR | {"found": -4}]
    assert verdict(steps, -3).ok
    assert not verdict(steps, -3, is_linearizable=True).ok
