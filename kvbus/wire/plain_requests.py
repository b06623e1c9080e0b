"""Encodes and parses the most common requests without the CBOR library, which takes three times as long.

It handles a ``get`` or ``put`` without options whose fields are in the order of PROTOCOL.md: a numeric ``id``, ``op``,
an optional ``ks``, ``key`` and ``value``. The results equal the library's. Any other body is left to the decoder.

Source: RFC 8949, section 3.
"""

import re
from functools import lru_cache

from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.wire.cbor import BYTES, NUMBER, dumps, head
from kvbus.wire.plain_patterns import KEY, SHORT_NUMBER, SHORT_TEXT

_MAP_OF_THREE, _MAP_OF_FOUR = 0xA3, 0xA4
_match = re.compile(
    rb".\x62id%b\x62op\x63(?:get|(put))(?:\x62ks(%b))?\x63key%b(?(3)\x65value(\x58.|\x59..|[\x40-\x57])|\Z)"
    % (SHORT_NUMBER, SHORT_TEXT, KEY),
    re.DOTALL,
).match
_number = int.from_bytes


def encode_plain_request(number: int, keyspace: str, key: bytes, value: bytes | None) -> bytes:
    """Return the body of a put, or of a get if ``value`` is None."""
    name = None if keyspace == DEFAULT_KEYSPACE else keyspace
    if value is None:
        first_byte, before_key = _MAP_OF_THREE + (name is not None), fields_before_key("get", name, len(key))
        return b"%c\x62id%b%b%b" % (first_byte, head(NUMBER, number), before_key, key)
    first_byte, before_key = _MAP_OF_FOUR + (name is not None), fields_before_key("put", name, len(key))
    value_head = head(BYTES, len(value))
    return b"%c\x62id%b%b%b\x65value%b%b" % (first_byte, head(NUMBER, number), before_key, key, value_head, value)


@lru_cache(maxsize=4096)
def fields_before_key(op: str, keyspace: str | None, key_size: int) -> bytes:
    """Return the bytes of a request between its id and the contents of its key."""
    fields = {"op": op} if keyspace is None else {"op": op, "ks": keyspace}
    return dumps(fields)[1:] + dumps("key") + head(BYTES, key_size)


@lru_cache(maxsize=4096)
def _size_of(head: bytes) -> int:
    return _number(head[1:]) if len(head) > 1 else head[0] - BYTES


def plain_request(body: bytes) -> tuple[int, str, bytes, bytes | None] | None:
    """Return the id, keyspace, key and value (None for a get), or None if the fast path does not apply."""
    match = _match(body)
    if match is None:
        return None
    small_id, large_id, put, keyspace, short_key, long_key, size = match.groups()
    if body[0] != (_MAP_OF_FOUR if put else _MAP_OF_THREE) + (keyspace is not None):
        return None
    value = None
    if size:
        value = body[match.end() :]
        if len(value) != _size_of(size):
            return None
    return (
        _number(small_id or large_id),
        keyspace[1:].decode() if keyspace else DEFAULT_KEYSPACE,
        (short_key or long_key)[1:],
        value,
    )
