"""The fast parser of replies agrees with the CBOR decoder."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.client.replies import outcomes, plain_outcome
from kvbus.wire.cbor import decode_map, dumps
from kvbus.wire.plain_replies import plain_reply

NUMBERS = st.sampled_from([0, 23, 24, 255, 256, 65_535, 65_536, 1 << 32, (1 << 53) - 1])
STRINGS = st.binary(max_size=30) | st.sampled_from([b"\n" * 255, b"\x63rev\x01" * 60, bytes(10_240)])
VALUES = st.none() | st.lists(STRINGS, max_size=1)


def encode(number, values, token):
    name = "ctx" if isinstance(token, bytes) else "rev"
    return dumps({"id": number, "ok": True, **({} if values is None else {"values": values}), name: token})


@given(NUMBERS, VALUES, NUMBERS | STRINGS)
def test_plain_reply_has_the_outcome_of_the_general_path(number, values, token):
    body = encode(number, values, token)
    assert plain_reply(body) == (number, values, token)
    (expected,) = outcomes("put" if values is None else "get", 1, False, decode_map(body))
    outcome = plain_outcome(values, token)
    assert (type(outcome), outcome, outcome.rev) == (type(expected), expected, expected.rev)


@given(NUMBERS, VALUES, NUMBERS | STRINGS, st.integers(0, 60), st.integers(0, 2), st.binary(max_size=2))
def test_damaged_reply_is_declined_or_parsed_as_the_decoder_parses_it(number, values, token, at, removed, inserted):
    body = encode(number, values, token)
    body = body[:at] + inserted + body[at + removed :]
    if (parsed := plain_reply(body)) is not None:
        assert decode_map(body) == decode_map(encode(*parsed))


@pytest.mark.parametrize(
    "fields", [{"id": b"x"}, {"ok": False}, {"values": [b"a", b"b"]}, {"values": [{}]}, {"degraded": True}, {"rev": -1}]
)
def test_other_replies_are_left_to_the_decoder(fields):
    assert plain_reply(dumps({"id": 1, "ok": True, "values": [b"a"], "rev": 1} | fields)) is None
