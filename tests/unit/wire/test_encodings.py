"""The decoder accepts the encodings that stock CBOR libraries produce, within the limits of the shortest form."""

import pytest
from cbor2 import CBORTag
from hypothesis import given
from hypothesis import strategies as st

from kvbus.core.request import ClientOrigin
from kvbus.core.tick import Tick
from kvbus.plugins import mode_plugin
from kvbus.ports.mode import Limits
from kvbus.wire.cbor import MAX_DEPTH, CborError, decode_map, dumps, head
from kvbus.wire.client_requests import RequestParser, ServedKeyspace
from kvbus.wire.request_fields import leading_id

LIMITS = Limits(key_bytes=8, value_bytes=16, batch_keys=4, request_bytes=500)
BYTES, TEXT, ARRAY, MAP, INDEFINITE, BREAK = 0x40, 0x60, 0x80, 0xA0, 0x1F, b"\xff"
RANDOMS = st.randoms(use_true_random=False)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**64), 2**64 - 1) | st.binary(max_size=30) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=8,
)
MAPS = st.dictionaries(st.text(max_size=3), VALUES, max_size=3)


def encode(value, random):
    """Encode ``value``, giving each string, array and map an indefinite length at random."""
    if isinstance(value, dict):
        major, items = MAP, [encode(name, random) + encode(item, random) for name, item in value.items()]
    elif isinstance(value, list):
        major, items = ARRAY, [encode(item, random) for item in value]
    elif isinstance(value, bytes | str) and random.choice((True, False)):
        cut = random.randint(0, len(value))
        major = BYTES if isinstance(value, bytes) else TEXT
        return bytes([major | INDEFINITE]) + dumps(value[:cut]) + dumps(value[cut:]) + BREAK
    else:
        return dumps(value)
    if random.choice((True, False)):
        return bytes([major | INDEFINITE]) + b"".join(items) + BREAK
    return head(major, len(items)) + b"".join(items)


def parse(body):
    """Return the tick with the parsed request, and the request's error code or None."""
    parser, tick = (
        RequestParser({"default": ServedKeyspace("cp", "rev", mode_plugin("cp").operations)}, LIMITS),
        Tick(0.0, 0),
    )
    parser.add(ClientOrigin(b"client", False), body)
    return tick, next((call.error.code for call in parser.drain_into(tick)), None)


def is_accepted(body):
    try:
        decode_map(body)
    except CborError:
        return False
    return True


@given(MAPS, RANDOMS)
def test_indefinite_lengths_decode_to_the_same_map(fields, random):
    assert decode_map(encode(fields, random)) == fields


@given(MAPS, RANDOMS)
def test_truncated_body_and_extra_break_are_rejected(fields, random):
    body = encode(fields, random)
    assert not is_accepted(body[: random.randrange(len(body))])
    assert not is_accepted(body + BREAK)


@given(st.lists(st.booleans(), min_size=MAX_DEPTH - 3, max_size=MAX_DEPTH + 2), RANDOMS)
def test_nesting_limit_applies_to_indefinite_lengths(levels, random):
    value = 0
    for is_map in levels:
        value = {"k": value} if is_map else [value]
    assert is_accepted(encode({"k": value}, random)) == (len(levels) < MAX_DEPTH)


@given(st.integers(3, 5), st.integers(7, 9), st.integers(15, 17), RANDOMS)
def test_size_limits_apply_to_indefinite_lengths(count, key_bytes, value_bytes, random):
    keys, values = [bytes([number]) * key_bytes for number in range(count)], [bytes(value_bytes)] * count
    tick, code = parse(encode({"id": 1, "op": "mput", "keys": keys, "values": values}, random))
    if count > LIMITS.batch_keys or key_bytes > LIMITS.key_bytes or value_bytes > LIMITS.value_bytes:
        assert code == "too_large"
    else:
        assert [(columns.keys, columns.values) for columns in tick.requests] == [(keys, values)]


@given(st.integers(450, 500))
def test_empty_chunks_count_towards_the_request_limit(chunks):
    body = dumps({"id": 1, "op": "get", "key": None})[:-1] + b"\x5f\x41k" + b"\x40" * chunks + BREAK
    assert parse(body)[1] == ("too_large" if len(body) > LIMITS.request_bytes else None)


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"\xbf\x62id\x01\x7f\x61i\x61d\xff\x02\xff", id="duplicate key in chunks"),
        pytest.param(b"\xbf\x61k\xff", id="key without a value"),
        pytest.param(b"\xa1\x61k\xff", id="break as a value"),
        pytest.param(b"\xa1\x61k\x81\xff", id="break in a definite array"),
        pytest.param(b"\xa1\x61k\x5f\x5f\x41a\xff\xff", id="nested chunks"),
        pytest.param(b"\xa1\x61k\x5f\x61a\xff", id="text chunk in bytes"),
        pytest.param(b"\xa1\x61k" + b"\x9f" * 100_000, id="endless arrays"),
        pytest.param(b"\xd9\xd9\xf7" * 100_000 + b"\xa0", id="endless tags"),
        pytest.param(dumps({"k": CBORTag(2, bytes(10))}), id="bignum beyond 64 bits"),
        pytest.param(dumps({"k": CBORTag(258, b"not an array")}), id="set of bytes"),
        pytest.param(dumps({"k": CBORTag(259, [])}), id="map tag on an array"),
    ],
)
def test_malformed_encoding_is_rejected(body):
    assert not is_accepted(body)


def test_tags_that_only_restate_a_type_are_ignored():
    tagged = {
        "members": CBORTag(258, [b"b", b"a"]),
        "rev": CBORTag(2, b"\x00" + b"\xff" * 8),
        "by": CBORTag(3, b"\x04"),
    }
    plain = {"members": [b"b", b"a"], "rev": 2**64 - 1, "by": -5}
    assert decode_map(dumps(CBORTag(55_799, CBORTag(259, tagged)))) == plain


def test_large_whole_float_is_an_integer():
    large = 2**40
    tick, _ = parse(dumps({"id": float(large), "op": "incr", "key": b"k", "by": -float(large), "ttl_ms": float(large)}))
    (columns,) = tick.requests
    assert repr((columns.calls[0].id, columns.options.ttl_ms)) == repr((large, large))
    assert columns.values == [b"-%d" % large]
    assert parse(dumps({"id": 1, "op": "txn", "expect": [[b"k", float(large)]]}))[1] is None


@pytest.mark.parametrize("number", [5.0, 2**40 + 0.5, 2.0**53, float("inf"), float("nan")])
def test_small_fractional_or_possibly_rounded_float_is_rejected(number):
    assert parse(dumps({"id": 1, "op": "cas", "key": b"k", "rev": number}))[1] == "bad_request"


def test_id_of_an_indefinite_map_is_found_without_decoding():
    assert leading_id(b"\xbf" + dumps({"id": 7, "op": "ping"})[1:] + BREAK) == 7
