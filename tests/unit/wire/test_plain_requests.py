"""The fast-path codec for plain requests and replies agrees with the CBOR library."""

from hypothesis import given
from hypothesis import strategies as st

from kvbus.core.request import Call, ClientOrigin
from kvbus.wire.cbor import decode_map, dumps
from kvbus.wire.client_replies import encode_reply
from kvbus.wire.plain_requests import encode_plain_request, plain_request

NUMBERS = st.sampled_from([0, 23, 24, 255, 256, 65535, 65536, 2**32 - 1]) | st.integers(0, 2**32 - 1)
VALUES = st.binary(max_size=30) | st.sampled_from([23, 24, 255, 256, 65535]).map(bytes)
KEYS = st.binary(min_size=1, max_size=30) | st.sampled_from([b"\n", b"k" * 127, b"evalue@" * 4])
REQUESTS = st.tuples(NUMBERS, st.sampled_from(["default", "bank", "ckey"]), KEYS, st.none() | VALUES)


def fields_of(number: int, keyspace: str, key: bytes, value: bytes | None) -> dict[str, object]:
    named = {} if keyspace == "default" else {"ks": keyspace}
    if value is None:
        return {"id": number, "op": "get", **named, "key": key}
    return {"id": number, "op": "put", **named, "key": key, "value": value}


@given(REQUESTS)
def test_fast_path_parses_only_requests_without_options(asked: tuple[int, str, bytes, bytes | None]) -> None:
    assert plain_request(dumps(fields_of(*asked))) == asked
    assert plain_request(dumps({**fields_of(*asked), "deadline_ms": 5})) is None


@given(NUMBERS | st.just(2**53 - 1), st.just("default") | st.text(max_size=30), KEYS, st.none() | VALUES)
def test_plain_request_matches_the_cbor_encoder(number, keyspace, key, value):
    assert encode_plain_request(number, keyspace, key, value) == dumps(fields_of(number, keyspace, key, value))


@given(REQUESTS, st.binary(max_size=2))
def test_mutated_body_is_parsed_like_the_decoder_or_left_to_it(
    asked: tuple[int, str, bytes, bytes | None], put_in: bytes
) -> None:
    body = dumps(fields_of(*asked))
    for at in (*range(min(len(body), 70)), len(body) - 1, len(body)):
        changed = body[:at] + put_in + body[at + 1 :]
        if (found := plain_request(changed)) is not None:
            assert fields_of(*found) == decode_map(changed)


@given(NUMBERS | st.just(2**53 - 1), NUMBERS | st.just(2**63) | VALUES, st.none() | VALUES)
def test_plain_reply_matches_the_cbor_encoder(number: int, token: int | bytes, value: bytes | None) -> None:
    op, name = "put" if value is None else "get", "rev" if isinstance(token, int) else "ctx"
    call = Call(ClientOrigin(b"", False), number, op, op, 1, False, name)
    call.settle(0, token, None if value is None else [value])
    values = {} if value is None else {"values": [value]}
    assert encode_reply(call, 1 << 20) == dumps({"id": number, "ok": True, **values, name: token})
