"""Peer frame headers and AP frame bodies: round trips, and rejection of malformed input."""

from collections.abc import Callable

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvbus.core.columns import pack_column
from kvbus.core.keyspace import ENGINE_HEAD_BYTES
from kvbus.core.types import Epoch
from kvbus.errors import PeerProtocolError
from kvbus.wire.peer_frames import HEAD_BYTES, Head, pack_head, unpack_head
from kvbus_modes.ap.frames import (
    EXPLAIN,
    FRAME_KINDS,
    KEPT,
    MAX_PREFIX_BYTES,
    MAX_SCAN_PARTITIONS,
    NO_DIGEST,
    READ_ANSWER,
    READ_ANSWER_BYTES,
    WRITE,
    WRITE_HEAD_BYTES,
    ack_payload,
    decode_ack,
    decode_keys,
    decode_keys_and_records,
    decode_read_answer,
    decode_scan,
    fitting_prefix,
    scan_payload,
    write_digest,
    write_payload,
)
from kvbus_modes.ap.versions.context import VECTOR_OF_ONE
from kvbus_modes.ap.versions.incoming import accept, all_valid
from kvbus_modes.ap.versions.overwrites import all_simple
from kvbus_modes.ap.versions.record import decode_record, encode_one
from kvbus_modes.ap.versions.siblings import merge

HEAD = pack_head(WRITE, space=7, batch=9, epoch=Epoch(3))
DECODERS: list[Callable[[bytes], object]] = [
    decode_ack,
    decode_keys,
    decode_read_answer,
    decode_scan,
    decode_keys_and_records,
]
engine_keys = st.lists(st.binary(min_size=ENGINE_HEAD_BYTES + 1, max_size=20), max_size=6)


def entry(server: int, epoch: int, counter: int) -> bytes:
    return server.to_bytes(4, "little") + epoch.to_bytes(8, "little") + counter.to_bytes(8, "little")


def records(count: int) -> list[bytes]:
    return [encode_one(entry(1, 5, number + 1), b"", 5, None, b"v%d" % number) for number in range(count)]


@given(
    st.integers(0, 255), st.integers(0, 255), st.integers(0, 2**32 - 1), st.integers(0, 2**64 - 1), st.integers(0, 9)
)
def test_headers_round_trip(kind: int, flags: int, space: int, batch: int, epoch: int) -> None:
    frame = pack_head(kind, space=space, batch=batch, epoch=Epoch(epoch), flags=flags)
    assert unpack_head(frame + b"body") == Head(kind, flags, space, batch, epoch)
    assert (len(frame), frame[0]) == (HEAD_BYTES, kind)


def test_short_header_and_reserved_bytes_are_rejected() -> None:
    for frame in (b"", HEAD[:-1], HEAD[:2] + b"\1" + HEAD[3:]):
        with pytest.raises(PeerProtocolError):
            unpack_head(frame)


@given(engine_keys)
def test_writes_round_trip(names: list[bytes]) -> None:
    found = records(len(names))
    assert decode_keys_and_records(HEAD + write_payload(names, found)) == (names, found)


@given(st.lists(st.none() | st.integers(0, 3), max_size=5), st.lists(st.none() | st.integers(0, 3), max_size=5))
def test_different_record_lists_have_different_digests(some: list[int | None], others: list[int | None]) -> None:
    had = [[None if which is None else records(4)[which] for which in chosen] for chosen in (some, others)]
    payloads = [write_payload([b"space.k"] * len(had[0]), records(len(had[0]))), b""]
    assert (write_digest(payloads[0], had[0]) == write_digest(payloads[0], had[1])) == (some == others)
    assert write_digest(payloads[0], had[0]) != write_digest(payloads[1], had[0])
    assert len(write_digest(payloads[0], had[0])) == len(NO_DIGEST) == WRITE_HEAD_BYTES - HEAD_BYTES


@given(engine_keys)
def test_reads_round_trip(names: list[bytes]) -> None:
    assert decode_keys(HEAD + pack_column(names)) == names


@given(st.lists(st.booleans(), max_size=6))
def test_answers_round_trip(present: list[bool]) -> None:
    found = [record if here else None for record, here in zip(records(len(present)), present, strict=True)]
    assert decode_read_answer(HEAD + pack_column(found)) == (found, b"")
    assert decode_read_answer(HEAD + pack_column(found) + pack_column([b"path"]), EXPLAIN) == (found, b"path")


@given(st.lists(st.integers(0, 2**32 - 1), max_size=6))
def test_acks_round_trip(failed: list[int]) -> None:
    assert decode_ack(HEAD + ack_payload(failed)) == (tuple(failed), {})
    kept = {b"space..key": records(1)[0]}
    frame = HEAD + ack_payload(failed) + write_payload(list(kept), list(kept.values()))
    assert decode_ack(frame, KEPT) == (tuple(failed), kept)
    with pytest.raises(PeerProtocolError):
        decode_ack(frame)


@given(
    st.binary(min_size=6, max_size=9), st.binary(min_size=1, max_size=4), st.binary(max_size=9), st.integers(1, 2**31)
)
def test_scans_round_trip(start: bytes, tail: bytes, prefix: bytes, limit: int) -> None:
    end = start[:5] + tail
    assert decode_scan(HEAD + scan_payload(start, end, prefix, limit)) == (start, end, prefix, limit)


def test_oversized_scan_prefix_and_empty_user_key_are_rejected() -> None:
    start, end = bytes(6), bytes(6) + b"\xff"
    assert decode_scan(HEAD + scan_payload(start, end, bytes(MAX_PREFIX_BYTES), 1))
    with pytest.raises(PeerProtocolError, match="prefix"):
        decode_scan(HEAD + scan_payload(start, end, bytes(MAX_PREFIX_BYTES + 1), 1))
    with pytest.raises(PeerProtocolError, match="user key"):
        decode_keys(HEAD + pack_column([bytes(ENGINE_HEAD_BYTES)]))


@pytest.mark.parametrize("decode", DECODERS)
@given(st.binary(max_size=80))
def test_arbitrary_bodies_are_rejected_or_fully_decoded(decode: Callable[[bytes], object], body: bytes) -> None:
    try:
        decode(HEAD + body)
    except PeerProtocolError:
        return
    with pytest.raises(PeerProtocolError):
        decode(HEAD + body + b"\0")


def test_columns_of_different_lengths_are_rejected() -> None:
    with pytest.raises(PeerProtocolError, match="2 keys, 1 records"):
        decode_keys_and_records(HEAD + pack_column([b"a", b"b"]) + pack_column(records(1)))


PLAIN = encode_one(entry(1, 5, 3), VECTOR_OF_ONE + entry(1, 5, 2), 5, None, b"v")
SHAPES = [
    PLAIN,
    encode_one(entry(1, 5, 1), b"", 5, None, b""),
    encode_one(entry(1, 5, 3), VECTOR_OF_ONE + entry(2, 5, 9), 5, None, None),
    encode_one(entry(1, 5, 3), VECTOR_OF_ONE + entry(1, 5, 2), 5, 77, b"v"),
    merge(*records(2)),
]


@given(
    st.sampled_from(SHAPES),
    st.none() | st.sampled_from(SHAPES),
    st.lists(st.tuples(st.integers(0, 999), st.integers(0, 255)), max_size=3),
)
@example(PLAIN, None, [(58, 3)])
@example(PLAIN, SHAPES[0], [(58, 3)])
def test_record_is_accepted_if_and_only_if_it_is_canonical(
    record: bytes, present: bytes | None, damage: list[tuple[int, int]]
) -> None:
    damaged = bytearray(record)
    for place, value in damage:
        damaged[place % len(damaged)] = value
    candidate = bytes(damaged)
    try:
        decode_record(candidate)
    except ValueError:
        assert not all_valid([None, candidate])
        assert not all_simple([PLAIN, candidate, PLAIN])
        with pytest.raises(ValueError, match=r"record|sibling|context|dot|bytes"):
            accept(candidate, present)
    else:
        assert all_valid([candidate, None])
        assert accept(candidate, present) == (candidate if present is None else merge(candidate, present))


@given(st.lists(st.none() | st.integers(0, READ_ANSWER_BYTES + 5), min_size=1, max_size=6))
@example([READ_ANSWER_BYTES, 0, None, 1])
@example([READ_ANSWER_BYTES + 1, 0])
@example([None, READ_ANSWER_BYTES + 1])
def test_response_holds_the_records_that_fit_and_at_least_one(sizes: list[int | None]) -> None:
    records = [None if size is None else bytes(size) for size in sizes]
    fit = fitting_prefix(records)
    assert fit == records[: len(fit)]
    lengths = [size or 0 for size in sizes]
    assert len(fit) == 1 or sum(lengths[: len(fit)]) <= READ_ANSWER_BYTES
    assert len(fit) == len(records) or sum(lengths[: len(fit) + 1]) > READ_ANSWER_BYTES


def test_a_scan_of_too_many_partitions_is_rejected() -> None:
    for last, refused in ((5 + MAX_SCAN_PARTITIONS - 1, False), (5 + MAX_SCAN_PARTITIONS, True)):
        start, end = bytes(4) + (5).to_bytes(2, "big"), bytes(4) + last.to_bytes(2, "big") + b"\xff"
        frame = HEAD + scan_payload(start, end, b"", 1)
        if refused:
            with pytest.raises(PeerProtocolError, match="partitions"):
                decode_scan(frame)
        else:
            assert decode_scan(frame) == (start, end, b"", 1)


def test_every_kind_lies_in_the_modes_range() -> None:
    assert WRITE in FRAME_KINDS
    assert READ_ANSWER in FRAME_KINDS
