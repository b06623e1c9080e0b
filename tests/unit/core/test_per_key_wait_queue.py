"""Per-key ordering: an operation waits while its client has an earlier one in flight on the same key."""

from typing import Any

from kvbus.core.request import RequestColumns
from kvbus.core.tick import Effects
from tests.unit.core.manual_replies import ManualReplies


def put(number: int, key: bytes = b"k", **fields: Any) -> dict[str, Any]:
    return {"id": number, "op": "put", "key": key, "value": b"%d" % number, **fields}


def get(number: int, key: bytes = b"k", **fields: Any) -> dict[str, Any]:
    return {"id": number, "op": "get", "key": key, **fields}


def shown(found: list[RequestColumns]) -> list[tuple[str, list[object]]]:
    return [(columns.kind, [call.id for call in columns.calls]) for columns in found]


def test_next_operation_on_a_key_starts_when_the_previous_one_completes() -> None:
    manual = ManualReplies()
    assert shown(manual.send(put(1), {"id": 2, "op": "delete", "key": b"k"}, get(3), put(4, ttl_ms=9))) == [
        ("put", [1])
    ]
    assert shown(manual.send(get(5))) == []
    assert [shown(manual.answer(number)) for number in range(1, 6)] == [
        [("delete", [2])], [("get", [3])], [("put", [4])], [("get", [5])], [],
    ]  # fmt: skip


def test_other_keys_keyspaces_and_clients_do_not_wait() -> None:
    manual = ManualReplies()
    manual.send(put(1))
    assert shown(manual.send(get(2, b"other"), get(3, ks="ledger"))) == [("get", [2]), ("get", [3])]
    assert shown(manual.send(get(4), client=b"another")) == [("get", [4])]


def test_gets_run_concurrently_and_a_write_waits_for_all_of_them() -> None:
    manual = ManualReplies()
    assert shown(manual.send(get(1), get(2))) == [("get", [1, 2])]
    assert shown(manual.send(get(3), put(4), get(5))) == [("get", [3])]
    assert [shown(manual.answer(number)) for number in (3, 1, 2, 4)] == [[], [], [("put", [4])], [("get", [5])]]


def test_writes_with_equal_options_start_together_in_order() -> None:
    manual = ManualReplies()
    assert shown(manual.send(*map(put, range(1, 6)), put(6, w=1), put(7))) == [("put", [1])]
    (columns,) = manual.answer(1)
    assert columns.values == [b"2", b"3", b"4", b"5"]
    assert shown(manual.answer(2, 3, 4)) == []
    assert shown(manual.answer(5)) == [("put", [6])]


def test_batch_starts_without_its_blocked_keys() -> None:
    manual = ManualReplies()
    manual.send(put(1, b"b"))
    batch = {"id": 2, "op": "mput", "keys": [b"a", b"b", b"c", b"b"], "values": [b"1", b"2", b"3", b"4"]}
    (columns,) = manual.send(batch)
    assert (columns.keys, columns.slots) == ([b"a", b"c"], [0, 2])
    assert shown(manual.send(get(3, b"c"))) == []
    (rest,) = manual.answer(1)
    assert (rest.keys, rest.slots, rest.values) == ([b"b", b"b"], [1, 3], [b"2", b"4"])
    assert shown(manual.answer(2)) == [("get", [3])]
    assert shown(manual.answer(3)) == []


def test_key_may_appear_several_times_in_a_batch() -> None:
    manual = ManualReplies()
    (columns,) = manual.send({"id": 1, "op": "mput", "keys": [b"a", b"a"], "values": [b"1", b"2"]})
    assert (columns.keys, columns.values, columns.slots) == ([b"a", b"a"], [b"1", b"2"], [0, 1])
    assert shown(manual.send(put(2, b"a"))) == []
    assert shown(manual.answer(1)) == [("put", [2])]


def test_wait_is_deducted_from_the_deadline_and_expired_operations_are_rejected() -> None:
    manual, out = ManualReplies(), Effects()
    manual.send(put(1, deadline_ms=60_000), put(2, deadline_ms=1000), put(3, deadline_ms=9000))
    manual.now = 0.8
    manual.held.expire(manual.now, out)
    (late,) = out.replies
    assert (late.id, late.errors[0][1].code, late.errors[0][1].definite) == (2, "overloaded", True)
    assert manual.held.release([late], manual.now) == []
    (columns,) = manual.answer(1)
    assert 7000 < columns.options.deadline_ms < 8051


def test_number_of_waiting_operations_is_limited() -> None:
    manual = ManualReplies(most=2)
    manual.send(*map(put, range(1, 6)))
    assert manual.refused == [(4, "overloaded"), (5, "overloaded")]
    assert shown(manual.send(put(6, b"other"))) == [("put", [6])]
    assert shown(manual.answer(1)) == [("put", [2, 3])]
