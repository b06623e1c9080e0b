"""The dot that a coordinator assigns to a put, and the contexts and puts that it rejects."""

import pytest

from kvbus.errors import BadRequest, NoQuorum, TooManySiblings
from kvbus_modes.ap.versions.context import EMPTY, ENTRY, VECTOR_OF_ONE, Context, Dot, join_all
from kvbus_modes.ap.versions.record import Sibling, decode_record, encode_record, spans
from kvbus_modes.ap.versions.siblings import EpochLease, EpochsExhausted, coordinate, merge, read
from tests.unit.ap.versions import CAP, context_of, put

NOW_MS = 1_000
SX, SY = 1, 2


def dots_in(record: bytes) -> list[Dot]:
    return [sibling.dot for sibling in decode_record(record)]


def test_an_absent_key_starts_a_new_epoch() -> None:
    lease = EpochLease(SX, 5, 9)
    assert dots_in(put(None, lease)[0]) == [((SX, 5), 1)]
    assert dots_in(put(None, lease)[0]) == [((SX, 6), 1)]


def test_epoch_is_continued_only_within_its_lease() -> None:
    lease = EpochLease(SX, 5, 9)
    record, context = put(None, lease)
    record, context = put(record, lease, context)
    assert dots_in(record) == [((SX, 5), 2)]
    lease.end()
    record, context = put(record, lease, context)
    assert dots_in(record) == [((SX, 6), 1)]
    record, context = put(record, lease, context)
    assert dots_in(record) == [((SX, 6), 2)]
    assert Context.from_bytes(context).clock() == {SX: 4}


def test_lease_after_a_restart_does_not_continue_an_earlier_epoch() -> None:
    record, context = put(None, EpochLease(SX, 5, 9))
    assert dots_in(put(record, EpochLease(SX, 10, 19), context)[0]) == [((SX, 10), 1)]


def test_exhausted_epoch_block_raises_and_issues_no_dot() -> None:
    lease = EpochLease(SX, 5, 5)
    record, context = put(None, lease)
    with pytest.raises(EpochsExhausted, match="lease"):
        put(None, lease)
    assert lease.next_epoch == 6
    put(record, lease, context)


def test_newest_epoch_of_the_lease_continues_from_its_largest_counter() -> None:
    lease = EpochLease(SX, 8, 9)
    lease.floor = 5
    seen = join_all((), [((SX, 7), n) for n in (1, 2, 4)])
    current = encode_record([Sibling(((SX, 6), 9), seen, 5, None, b"v"), Sibling(((SX, 7), 3), seen, 5, None, b"w")])
    record, _ = put(current, lease)
    assert ((SX, 7), 5) in dots_in(record)


def test_dots_in_the_overwritten_siblings_context_are_not_issued() -> None:
    mine = (SX, 5)
    request = context_of((mine, 1), (mine, 2), (mine, 3))
    for claimed, given in (((mine, 5), (mine, 6)), (((SX, 6), 3), ((SX, 6), 4))):
        lease = EpochLease(SX, 7, 9)
        lease.floor = 5
        current = encode_record([Sibling((mine, 3), join_all((), [(mine, 1), claimed]), 5, None, b"v")])
        assert dots_in(put(current, lease, request)[0]) == [given]


def test_dot_in_the_request_context_is_not_issued() -> None:
    lease = EpochLease(SX, 5, 9)
    record, _ = put(None, lease)
    record, _ = put(record, lease, context_of(((SX, 5), 1), ((SX, 5), 2)), b"w")
    assert dots_in(record) == [((SX, 6), 1)]
    assert read(record, NOW_MS)[0] == [b"w"]


def test_forged_dot_accepted_by_another_coordinator_is_not_issued() -> None:
    sx, sy = EpochLease(SX, 5, 9), EpochLease(SY, 1, 9)
    taken, _ = put(None, sy, context_of(((SX, 5), 1), ((SX, 6), 1), ((SX, 8), 1)), b"forged")
    record, _ = put(taken, sx, b"", b"honest")
    assert dots_in(record) == [((SX, 7), 1), ((SY, 1), 1)]
    assert read(record, NOW_MS)[0] == [b"honest", b"forged"]


def test_exhausted_counter_starts_a_new_epoch() -> None:
    lease = EpochLease(SX, 5, 9)
    record, context = put(None, lease)
    end = encode_record([Sibling(((SX, 5), 2**64 - 1), EMPTY, 5, None, b"v")])
    assert dots_in(put(end, lease, context)[0]) == [((SX, 5), 2**64 - 1), ((SX, 6), 1)]
    full = VECTOR_OF_ONE + ENTRY.pack(SX, 5, 2**64 - 1)
    assert dots_in(put(end, lease, full)[0]) == [((SX, 7), 1)]
    assert dots_in(put(record, lease, full)[0]) == [((SX, 8), 1)]


def test_a_context_with_an_epoch_never_issued_is_rejected_as_forged() -> None:
    lease = EpochLease(SX, 5, 9)
    record, _ = put(None, lease)
    for current in (None, record):
        with pytest.raises(BadRequest, match="never issued"):
            put(current, lease, context_of(((SX, 6), 1)))
    put(record, lease, context_of(((SY, 600), 1)))
    put(record, lease, context_of(((SX, 4), 7)))


def test_a_server_that_may_have_been_rolled_back_sends_an_unknown_epoch_to_another_node() -> None:
    lease = EpochLease(SX, 5, 9, has_met_all_members=lambda: False)
    record, _ = put(None, lease, context_of(((SX, 4), 7)))
    for current in (None, record):
        with pytest.raises(NoQuorum, match="try another node"):
            put(current, lease, context_of(((SX, 6), 1)))


@pytest.mark.parametrize("context", [b"x", VECTOR_OF_ONE, VECTOR_OF_ONE + bytes(20), b"\x01\x00\x00\x00\x00"])
def test_a_malformed_context_is_rejected(context: bytes) -> None:
    record, _ = put(None, EpochLease(SX, 5, 9))
    for current in (None, record, b"\x01\x00\x00"):
        with pytest.raises(BadRequest, match="malformed context"):
            put(current, EpochLease(SX, 5, 9), context)


def test_delete_with_a_ttl_is_rejected() -> None:
    with pytest.raises(BadRequest, match="ttl_ms"):
        coordinate(None, None, None, 5, 5, EpochLease(SX, 5, 9), CAP)


def test_siblings_too_large_for_a_reply_are_rejected() -> None:
    lease, value = EpochLease(SX, 1, 99), bytes(1 << 20)
    record, _ = put(None, lease, value=value)
    for _ in range(2):
        record, _ = put(record, lease, value=value)
    with pytest.raises(TooManySiblings, match="too many for a reply"):
        put(record, lease, value=value)
    resolved, _ = put(record, lease, read(record, NOW_MS)[1], bytes(5 << 20))
    assert len(spans(resolved)) == 1


def test_the_cap_rejects_only_puts_that_add_a_sibling_over_it() -> None:
    sx, sy = EpochLease(SX, 1, 99), EpochLease(SY, 1, 99)
    record, own = put(None, sx, cap=3)
    for _ in range(2):
        record, own = put(record, sx, cap=3)
    assert len(spans(record)) == 3
    with pytest.raises(TooManySiblings, match="context") as refused:
        put(record, sx, cap=3)
    assert refused.value.details == {"siblings": 4, "cap": 3}
    assert refused.value.definite

    other, _ = put(None, sy)
    over, _ = put(merge(record, other), sx, own, cap=3)
    assert len(spans(over)) == 4, "merge never refuses, and replacing a sibling adds none"
    resolved, _ = put(over, sx, read(over, NOW_MS)[1], b"resolved", cap=3)
    assert len(spans(resolved)) == 1
