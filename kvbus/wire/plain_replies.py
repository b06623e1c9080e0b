"""A fast path that parses the most common replies without the CBOR decoder, which takes several times as long.

It handles the successful reply to a ``put``, or to a ``get`` of at most one value, if the reply has a numeric ``id``
and no optional fields. The result equals the decoder's. Any other body is left to the decoder.

Source: RFC 8949, section 3.
"""

import re

from kvbus.wire.plain_patterns import ANY_NUMBER, BYTES_HEAD

_PUT_FIELDS, _GET_FIELDS = 0xA3, 0xA4
_match_start = re.compile(
    rb".\x62id%b\x62ok\xf5(\x66values(?:\x80|\x81%b))?" % (ANY_NUMBER, BYTES_HEAD), re.DOTALL
).match
_match_token = re.compile(rb"\x63(?:rev%b\Z|ctx%b)" % (ANY_NUMBER, BYTES_HEAD), re.DOTALL).match
_number = int.from_bytes


def plain_reply(body: bytes) -> tuple[int, list[bytes] | None, bytes | int] | None:
    """Return the id, the values (None for a write) and the ``ctx`` or ``rev``, or None if the path does not apply."""
    match = _match_start(body)
    if match is None:
        return None
    small_id, large_id, has_values, small_size, large_size = match.groups()
    if body[0] != (_GET_FIELDS if has_values else _PUT_FIELDS):
        return None
    end = match.end()
    values: list[bytes] | None = None
    if small_size or large_size:
        start, end = end, end + (_number(large_size) if large_size else small_size[0] & 0x1F)
        values = [body[start:end]]
    elif has_values:
        values = []
    token = last_token(body, end)
    return None if token is None else (_number(small_id or large_id), values, token)


def last_token(body: bytes, position: int) -> bytes | int | None:
    """Return the ``ctx`` or ``rev`` that takes the body from ``position`` to its end, or None if there is none."""
    match = _match_token(body, position)
    if match is None:
        return None
    small_rev, large_rev, small_size, large_size = match.groups()
    if small_rev or large_rev:
        return _number(small_rev or large_rev)
    ctx = body[match.end() :]
    return ctx if len(ctx) == (_number(large_size) if large_size else small_size[0] & 0x1F) else None
