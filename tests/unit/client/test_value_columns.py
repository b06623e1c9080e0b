"""Decoding the values of a page together gives the same results as decoding each of them."""

import json

from hypothesis import example, given
from hypothesis import strategies as st

from kvbus import InvalidValue
from kvbus.client.values.json_codec import JsonCodec

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters(), max_size=4),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=2), inner, max_size=3),
    max_leaves=5,
)
NUMBERS = st.from_regex(r"[-+]?[0-9]{1,25}(\.[0-9]{0,25})?([eE][-+]?[0-9]{1,3})?", fullmatch=True)
TEXTS = VALUES.map(json.dumps) | NUMBERS | st.text('[]{}",:\\u0d8 \n-.eNa', max_size=8)


@given(text=TEXTS)
@example(text='{"a":1,"b":2,"a":3}')
@example(text="")
@example(text="1,2")
@example(text="9" * 5000)
@example(text="[" * 300 + "]" * 300)
def test_a_page_gives_the_values_of_its_rows_or_none(text):
    codec, stored = JsonCodec(object), text.encode()
    try:
        expected = repr(codec.decode("k", stored))
    except InvalidValue:
        expected = None
    assert codec.decode_all([b"1", b"2"]) == [1, 2]
    values = codec.decode_all([b"1", stored, b"2"])
    assert values is None or [*map(repr, values)] == ["1", expected, "2"]


def test_a_page_with_a_value_of_another_type_is_left_to_its_rows():
    assert JsonCodec(int).decode_all([b"1", b"true"]) is None
