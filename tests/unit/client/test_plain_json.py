"""A collection of plain values reads exactly the documents that ``json.loads`` reads."""

import pytest

from kvbus import InvalidValue
from kvbus.client.values.json_codec import JsonCodec


@pytest.mark.parametrize("stored", [b"[1]", b" [1]", b"[1]\n", "[1]".encode("utf-8-sig"), "[1]".encode("utf-16-le")])
def test_whitespace_and_other_encodings_are_accepted(stored):
    assert JsonCodec(list).decode("key", stored) == [1]


@pytest.mark.parametrize("stored", [b"", b"[1", b"[1,]", b"[1]2", b"\xff"])
def test_anything_but_one_document_is_invalid(stored):
    with pytest.raises(InvalidValue, match="not a valid list"):
        JsonCodec(list).decode("key", stored)
