"""The console finds a collection's key by every start of the text that its list shows."""

from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.cli.key_parts import decoded_key
from kvbus.cli.serve.console.typed_prefix import stored_prefixes
from kvbus.client.collection.keys import KeyFormat

PARTS = st.one_of(st.text(min_size=1), st.integers(-(10**19), 10**19), st.uuids())


def finds(typed, stored):
    return stored.startswith(tuple(stored_prefixes(typed.encode())))


@given(st.one_of(st.text(min_size=1), st.lists(PARTS, min_size=1, max_size=3).map(tuple)), st.booleans())
def test_label_finds_its_key(key, hash_tag):
    stored = KeyFormat("device/", hash_tag=hash_tag).encode(key)
    decoded = decoded_key(stored)
    assert finds(stored.decode() if decoded is None else " ".join(filter(None, decoded)), stored)


@pytest.mark.parametrize("hash_tag", [False, True])
@pytest.mark.parametrize(
    ("typed", "first"),
    [
        ("device/Acme Corp", "Acme Corp"),
        ("device/Acme C", "Acme Corp"),
        ("device/Acme/Nord", "Acme/Nord"),
        ('device/ ("Acme C', "Acme Corp"),
        ('device/ ("Acme Corp", ', "Acme Corp"),
        ("device/42", 42),
        ("device/ (42", 42),
        (f"device/{UUID(int=7)}", UUID(int=7)),
    ],
)
def test_start_of_a_tenant_finds_its_records_and_no_others(typed, first, hash_tag):
    key_format = KeyFormat("device/", hash_tag=hash_tag)
    assert finds(typed, key_format.encode((first, 2)))
    assert not any(finds(typed, key_format.encode((other, 2))) for other in ("Globex", 420, UUID(int=8)))


@pytest.mark.parametrize(("typed", "other"), [("device/", b"devices"), ("report (", b"report2"), ("a(b", b"ab")])
def test_text_that_names_no_part_finds_no_other_key(typed, other):
    assert finds(typed, f"{typed}x".encode())
    assert not finds(typed, other)
