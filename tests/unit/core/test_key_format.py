"""Human-readable formatting of engine keys."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.core.keyspace import Keyspace, engine_key_text, escaped


@pytest.mark.parametrize(
    ("rest", "text"),
    [
        (b"user:1", "user:1"),
        ("né".encode(), "né"),
        (b"a\xffb", "a\\xffb"),
        (b"tab\there", "tab\\there"),
        (b"back\\slash", "back\\\\slash"),
        ("\u202e".encode(), "\\u202e"),
        (b"\x1b[31m", "\\x1b[31m"),
        (b"", ""),
    ],
)
def test_formatted_key_shows_keyspace_partition_and_key(rest: bytes, text: str) -> None:
    keyspace = Keyspace(name="default")
    assert engine_key_text(keyspace.engine_head(12) + rest) == f"{keyspace.space:08x}/12/{text}"


def test_key_shorter_than_its_prefix_is_shown_in_hex() -> None:
    assert engine_key_text(b"\x00\x01") == "0x0001"
    assert engine_key_text(b"") == "0x"


def test_long_key_is_truncated_on_request() -> None:
    key = bytes(6) + b"k" * 100
    assert engine_key_text(key, 20) == "00000000/0/kkkkkkkk…"
    assert len(engine_key_text(key)) == len("00000000/0/") + 100


@given(st.binary(max_size=30), st.binary(max_size=30))
def test_distinct_keys_have_distinct_texts(one: bytes, other: bytes) -> None:
    assert (escaped(one) == escaped(other)) == (one == other)
    assert escaped(one).isprintable()
