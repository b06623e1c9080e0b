"""Requests and topology documents with too many items are refused before most of them are decoded."""

import json
import sys
import tracemalloc
from itertools import islice

import pytest
from cbor2 import CBORTag
from hypothesis import given, settings
from hypothesis import strategies as st

from kvbus.core.keyspace import MAX_VALUE_BYTES
from kvbus.core.request import ClientOrigin
from kvbus.core.tick import Tick
from kvbus.core.typed.values import TypedValue, encode_value, encoded_collection_bytes
from kvbus.core.typed.writes import Edit, max_encoded_bytes
from kvbus.plugins import mode_plugin
from kvbus.ports.mode import Limits
from kvbus.wire.cbor import ARRAY, BYTES, LARGE_BYTES, MAX_READS, DeferredArray, decode_large_map, dumps, head
from kvbus.wire.client_requests import RequestParser, ServedKeyspace
from kvbus.wire.peer_frames import is_plausible_offer
from kvbus.wire.request_preview import keys_in, preview
from kvbus.wire.typed_fields import _MAX_EDITED

pytestmark = pytest.mark.tier("nightly")


START = b"\xa3\x62id\x07\x62op\x63put\x65value"
VALUES = st.recursive(
    st.none() | st.integers(-(2**63), 2**63) | st.floats() | st.text() | st.binary(max_size=300),
    lambda items: st.lists(items, max_size=20) | st.dictionaries(st.text(max_size=3), items, max_size=3),
    max_leaves=30,
)


STRINGS = st.binary(max_size=3) | st.sampled_from([23, 24, 255, 256, 300]).map(bytes)
STRING_FORMS = [
    dumps,
    lambda string: dumps(CBORTag(64, string)),
    lambda string: b"\x5a" + len(string).to_bytes(4) + string,
    lambda string: b"\x5f" + dumps(string) + b"\xff",
]
ARRAY_FORMS = [
    lambda items: head(ARRAY, len(items)) + b"".join(items),
    lambda items: b"\x9f" + b"".join(items) + b"\xff",
    lambda items: b"\xd9\x01\x02" + head(ARRAY, len(items)) + b"".join(items),
]


def parsed(body, *, is_typed=True):
    """Return the values that a request writes, and its refusals."""
    operations = mode_plugin("cp").typed_operations
    parser, tick = RequestParser({"default": ServedKeyspace("cp", "rev", operations, is_typed)}, Limits()), Tick(0, 0)
    parser.add(ClientOrigin(b"client", False), body)
    refused = [(call.id, call.error.code) for call in parser.drain_into(tick)]
    return [value for columns in tick.requests for value in columns.values], refused


def refusals(body, *, is_typed=True):
    return parsed(body, is_typed=is_typed)[1]


def batch(values, last_field=b""):
    start = dumps({"id": 7, "op": "mput", "keys": [b"%d" % number for number in range(len(values))]})[1:]
    fields = start + dumps("values") + head(ARRAY, len(values)) + b"".join(values) + last_field
    return (b"\xa5" if last_field else b"\xa4") + fields


@st.composite
def typed_writes(draw):
    """Draw an update or a batch in the forms of various encoders. It may be malformed."""
    string, array = st.builds(lambda form, text: form(text), st.sampled_from(STRING_FORMS), STRINGS), ARRAY_FORMS
    pair = st.builds(
        lambda form, *items: form(items), st.sampled_from(array), string, st.one_of(string, st.just(b"\xf6"))
    )
    name = draw(st.sampled_from(["members", "add", "remove", "fields"]))
    items = draw(st.lists(pair if name == "fields" else string, max_size=3)) * draw(st.sampled_from([1, 5, 70]))
    field = dumps(name) + draw(st.sampled_from(array))(items + draw(st.lists(VALUES.map(dumps), max_size=1)))
    if name != "members" and draw(st.booleans()):
        body = b"\xa4" + dumps({"id": 7, "op": "update", "key": b"k"})[1:] + field
    else:
        body = batch([dumps(b"plain"), b"\xa1" + field, dumps({"members": [b"a"]})])
    position = draw(st.integers(0, len(body)))
    return draw(st.sampled_from([body, body, body[:position], body[:position] + b"\x41" + body[position + 1 :]]))


@settings(max_examples=60, deadline=None)
@given(typed_writes())
def test_large_request_is_read_like_a_small_one(body):
    values, refused = parsed(body)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvbus.wire.client_requests.LARGE_BYTES", 0)
        patch.setattr("kvbus.wire.cbor._SLICE_BYTES", 30)
        assert parsed(body) == (values, refused)


@given(st.none() | STRINGS, st.frozensets(STRINGS, min_size=1), st.dictionaries(STRINGS, STRINGS))
def test_size_of_a_collection_is_that_of_its_encoding(value, members, fields):
    typed = TypedValue(value, members, fields)
    assert encoded_collection_bytes(typed) == len(encode_value(typed)) - len(value or b"")


@settings(max_examples=3, deadline=None)
@given(VALUES.map(dumps).filter(lambda item: len(item) < 30))
def test_any_item_repeated_too_often_is_refused_with_the_id(item):
    assert refusals(START + b"\x9f" + item * LARGE_BYTES + b"\xff", is_typed=False) == [(7, "too_large")]


def test_chunks_of_a_string_count_as_items():
    assert refusals(START + b"\x5f" + b"\x40" * LARGE_BYTES + b"\xff", is_typed=False) == [(7, "too_large")]


def test_wide_request_is_decoded_only_up_to_the_limit():
    body = START + head(ARRAY, 6_000_000) + b"\x80" * 6_000_000
    tracemalloc.start()
    try:
        assert preview(body, ["default"])[:3] == ("", False, 1)
        assert (keys_in(body), refusals(body)) == ([], [(7, "too_large")])
        # An empty list and the reference to it take about 64 bytes.
        assert tracemalloc.get_traced_memory()[1] < 70 * MAX_READS
    finally:
        tracemalloc.stop()


def test_forged_placeholder_is_refused():
    valid = dumps({"members": [bytes(100)] * 3000})
    assert refusals(batch([valid, dumps({"members": CBORTag(0xFFFF, 0)})])) == [(None, "bad_request")]


@pytest.mark.parametrize("name", [b"add", b"members", b"fields"])
def test_key_or_value_may_equal_the_name_of_a_deferred_field(name):
    puts = [[b"%d" % number, name if number % 2 else bytes(600)] for number in range(1024)]
    assert refusals(dumps({"id": 7, "op": "txn", "put": puts})) == []
    value = {"value": bytes(300), "members": [name] * 3, "fields": [[name, name]] * 3}
    assert refusals(dumps({"id": 7, "op": "mput", "keys": [name] * 1024, "values": [value] * 1024})) == []


def test_watch_may_name_every_partition():
    fields = {"id": 7, "op": "watch", "cursor": bytes(LARGE_BYTES), "partitions": list(range(65_536))}
    assert refusals(dumps(fields)) == []


def test_update_may_remove_many_fields():
    pairs = [[b"%d" % (number % 100), None] for number in range(100_000)]
    assert refusals(dumps({"id": 7, "op": "update", "key": b"k", "add": [], "fields": pairs})) == []


@pytest.mark.parametrize("pair", [[None, b""], [None, None], [b""], [b"", b"", b""]])
def test_malformed_pair_among_many_fields_is_not_deferred(pair):
    valid = [[b"", b""]] * 1100
    assert decode_large_map(dumps({"fields": valid}))["fields"].length == 1100
    assert decode_large_map(dumps({"fields": [*valid, pair, *valid]})) == {"fields": [*valid, pair, *valid]}


def test_update_with_more_members_than_the_limit_on_items_would_be_too_large_anyway():
    sizes = [(size, 256**size) for size in range(4)]
    shortest = islice((number.to_bytes(size) for size, count in sizes for number in range(count)), _MAX_EDITED)
    assert len(Edit(False, dict.fromkeys(shortest)).encode()) > max_encoded_bytes(MAX_VALUE_BYTES)


def test_members_and_fields_have_no_limit_of_their_own():
    many_members = b"\xa1" + dumps("members") + head(ARRAY, 2100) + head(BYTES, 0) * 2100
    assert parsed(batch([many_members] * 1024)) == ([encode_value(TypedValue(members=frozenset([b""])))] * 1024, [])
    for value in ({"members": [CBORTag(64, b"a")] * MAX_READS}, {"fields": [[b"a", b""]] * MAX_READS}):
        assert refusals(START.replace(b"\xa3", b"\xa4") + dumps(value) + dumps({"key": b"k"})[1:]) == []


@pytest.mark.parametrize(
    ("last_value", "last_field", "code"),
    [
        (5, b"", "bad_request"),
        ({"fields": [[b"a", None]]}, b"", "bad_request"),
        ({"fields": [[b"a", None]] * 5}, b"", "bad_request"),
        ({"members": [b"a"], "value": 5}, b"", "bad_request"),
        ({"members": [number.to_bytes(2) for number in range(12_000)]}, b"", "too_large"),
        (b"", dumps({"ttl_ms": "soon"})[1:], "bad_request"),
        (b"", dumps({"ctxs": False})[1:], "bad_request"),
    ],
)
def test_batch_is_refused_before_its_valid_sets_are_decoded(last_value, last_field, code, monkeypatch):
    decoded, slices = [], DeferredArray.slices
    monkeypatch.setattr(DeferredArray, "slices", lambda array: decoded.append(array.length) or slices(array))
    valid = dumps({"members": [number.to_bytes(2) for number in range(1000)]})
    assert refusals(batch([valid] * 100 + [dumps(last_value)], last_field)) == [(7, code)]
    assert 1000 not in decoded


def test_offered_topology_may_grow_but_not_without_bound():
    own = json.dumps({"owners": [[0]] * 65_536, "goal": []}).encode()
    grown = json.dumps({"owners": [[0] * 15] * 65_536, "goal": [[1] * 15] * 65_536, "moves": [[0] * 4] * 65_536})
    assert is_plausible_offer(grown.encode(), own)
    assert not is_plausible_offer(b"[" + b"[]," * 300_000, b'{"owners": [[0]]}')


def test_large_body_stays_in_memory_only_until_its_last_use():
    body = dumps({"value": bytes(1 << 20)})
    references = sys.getrefcount(body)
    fields = decode_large_map(body, is_needed_again=True)
    assert decode_large_map(body)["value"] is fields["value"]
    assert sys.getrefcount(body) == references
