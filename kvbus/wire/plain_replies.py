"""A fast path that parses the most common replies without the CBOR decoder, which takes several times as long.

It handles the successful reply to a ``put``, or to a ``get`` of at most one value, if the reply has a numeric ``id``
and no optional fields. The result equals the decoder's. Any other body is left to the decoder.

Source: RFC 8949, section 3.
"""

from __future__ import annotations

import re

_PUT_FIELDS, _GET_FIELDS = 0xA3, 0xA4
# Each pattern has two groups: an argument that is part of the item's first byte, or one that follows that byte.
_NUMBER = rb"(?:([\x00-\x17])|[\x18-\x1b]((?<=\x18).|(?<=\x19)..|(?<=\x1a).{4}|(?<=\x1b).{8}))"
_BYTES_HEAD = rb"(?:([\x40-\x57])|[\x58\x59]((?<=\x58).|(?<=\x59)..))"
_match_start = re.compile(rb".\x62id%b\x62ok\xf5(\x66values(?:\x80|\x81%b))?" % (_NUMBER, _BYTES_HEAD), re.DOTALL).match
_match_token = re.compile(rb"\x63(?:rev%b\Z|ctx%b)" % (_NUMBER, _BYTES_HEAD), re.DOTALL).match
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
    match = _match_token(body, end)
    if match is None:
        return None
    small_rev, large_rev, small_size, large_size = match.groups()
    if small_rev or large_rev:
        return _number(small_id or large_id), values, _number(small_rev or large_rev)
    ctx = body[match.end() :]
    if len(ctx) != (_number(large_size) if large_size else small_size[0] & 0x1F):
        return None
    return _number(small_id or large_id), values, ctx
