"""Requests and topology documents with too many items are refused before they are decoded."""

import json
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvbus.core.authorization import Grant
from kvbus.core.request import ClientOrigin
from kvbus.core.tick import Tick
from kvbus.errors import TooLarge
from kvbus.plugins import mode_plugin
from kvbus.ports.mode import Limits
from kvbus.wire.cbor import ARRAY, MAX_ITEMS, MAX_TYPED_ITEMS, check_items, dumps, head
from kvbus.wire.client_requests import RequestParser, ServedKeyspace
from kvbus.wire.peer_frames import is_plausible_offer
from kvbus.wire.request_preview import keys_in, preview

START = b"\xa3\x62id\x07\x62op\x63put\x65value"
VALUES = st.recursive(
    st.none() | st.integers(-(2**63), 2**63) | st.floats() | st.text() | st.binary(max_size=300),
    lambda items: st.lists(items, max_size=20) | st.dictionaries(st.text(max_size=3), items, max_size=3),
    max_leaves=30,
)


def served(is_typed):
    return {"default": ServedKeyspace("cp", "rev", mode_plugin("cp").typed_operations, typed=is_typed)}


def refusals(body, *, is_typed=True, grant=None):
    parser = RequestParser(served(is_typed), Limits())
    parser.add(ClientOrigin(b"client", False, grant), body)
    return [(call.id, call.error.code) for call in parser.drain_into(Tick(0, 0))]


def count(value):
    if isinstance(value, dict):
        return 1 + len(value) + sum(map(count, value.values()))
    return 1 + sum(map(count, value)) if isinstance(value, list) else 1


@given(VALUES)
def test_count_is_never_too_low_and_has_a_bounded_excess(value):
    check_items(dumps(value), 16 * count(value))
    with pytest.raises(TooLarge):
        check_items(dumps(value), count(value) - 1)


@given(st.binary(max_size=100).filter(lambda body: b"\x9a" not in body and b"\x9b" not in body))
def test_no_input_has_more_items_than_bytes(body):
    assert check_items(body, len(body)) is None


@settings(max_examples=5, deadline=None)
@given(VALUES.map(dumps).filter(lambda item: len(item) < 30), st.sampled_from([b"\x9f", b"\xbf", b"\x5f", b"\x82"]))
def test_any_item_repeated_too_often_is_refused_with_the_id(item, container):
    assert refusals(START + container + item * MAX_ITEMS + b"\xff", is_typed=False) == [(7, "too_large")]


def test_wide_request_is_never_decoded():
    body = START + head(ARRAY, 6_000_000) + b"\x80" * 6_000_000
    tracemalloc.start()
    try:
        assert preview(body, ["default"])[:3] == ("default", True, 1)
        assert (keys_in(body), refusals(body)) == ([], [(7, "too_large")])
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("is_typed", "grant", "is_accepted"),
    [
        (True, None, True),
        (True, Grant("shop", "write", ["default"]), True),
        (True, Grant("shop", "write", ["other"]), False),
        (True, Grant("shop", "read"), False),
        (False, None, False),
    ],
)
def test_only_a_writer_of_a_typed_keyspace_may_send_many_members(is_typed, grant, is_accepted):
    body = dumps({"id": 7, "op": "put", "key": b"k", "value": {"members": [b"a"] * MAX_ITEMS}})
    assert refusals(body, is_typed=is_typed, grant=grant) == ([] if is_accepted else [(7, "too_large")])


def test_largest_valid_requests_are_within_the_limits():
    largest_map = {"fields": [[b"ab", b""]] * ((3 << 20) // 10)}
    full_maps = [{"fields": [[b"ab", b""]] * (10_240 // 18)}] * 1024
    long_values = [{"fields": [[bytes(16), bytes(256)]] * 58}] * 1024
    for value in ({"members": [b"abc"] * 460_000}, largest_map, full_maps, long_values):
        assert check_items(dumps({"id": 1, "keys": [bytes(300)] * 1024, "values": value}), MAX_TYPED_ITEMS) is None
    batch = {"id": 1, "keys": [bytes(1024)] * 1024, "values": [bytes(10_240)] * 1024, "ctxs": [bytes(300)] * 1024}
    assert check_items(dumps(batch), MAX_ITEMS) is None


def test_offered_topology_may_grow_but_not_without_bound():
    own = json.dumps({"owners": [[0]] * 65_536, "goal": []}).encode()
    grown = json.dumps({"owners": [[0] * 15] * 65_536, "goal": [[1] * 15] * 65_536, "moves": [[0] * 4] * 65_536})
    assert is_plausible_offer(grown.encode(), own)
    assert not is_plausible_offer(b"[" + b"[]," * 300_000, b'{"owners": [[0]]}')
