"""Strict CBOR encoding and decoding of message bodies, each of which is a single map.

The decoder rejects duplicate keys, nesting deeper than 16, keys that are neither text nor bytes, and trailing bytes. It
accepts only the tags that restate a type of the protocol, and it never produces more data than the body contains.
A node counts the items of a large request before it decodes them.

Source: RFC 8949; PROTOCOL.md, "Body" and "Limits and safety".
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import cache, lru_cache, partial
from io import BytesIO
from itertools import chain
from struct import Struct
from threading import local
from typing import Any

from cbor2 import CBORDecodeError, CBORDecoder, CBORTag, dumps

from kvbus.errors import TooLarge

__all__ = [
    "ARRAY",
    "BYTES",
    "MAX_DEPTH",
    "MAX_ITEMS",
    "MAX_TYPED_ITEMS",
    "NUMBER",
    "CborError",
    "check_items",
    "decode_map",
    "dumps",
    "head",
    "with_lists_of_one",
]

MAX_DEPTH = 16
MAX_ITEMS = 1 << 18
"""The limit for a request without sets and maps. A body of at most this many bytes therefore needs no check."""
MAX_TYPED_ITEMS = 1 << 21
"""The limit for a write to a typed keyspace. 1,024 maps of the default maximum size have up to 1.8 million items."""
_MAX_OTHER_ITEMS = 80_000
"""The limit on items that are not flat. A body has room for 65,000 long strings."""
_MAX_ARRAY_ITEMS = 1 << 19
"""The largest set that a put may contain has 460,000 members."""
_RUN_ITEMS = 16
_TEXT = 0x60

# cbor2 decodes these tags itself and never passes them to tag_hook, so each needs a decoder that rejects it.
_BUILT_IN_TAGS = (0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54, 100, 256, 258, 260, 261, 1004, 43000, 55799)
# A 64-bit number, and the leading zero with which Java marks it as positive.
_MAX_BIGNUM_BYTES = 9
NUMBER, BYTES, ARRAY = 0x00, 0x40, 0x80
"""CBOR major types, as the upper three bits of an item's first byte."""
_head8, _head16, _head32, _head64 = (Struct(f">B{size}").pack for size in "BHIQ")


class CborError(ValueError):
    """The bytes are not one strict CBOR map."""


def _refuse_value(value: object, immutable: bool) -> object:
    raise CborError("this tag is not allowed")


def _refuse_tag(tag: CBORTag, immutable: bool) -> object:
    raise CborError(f"tag {tag.tag} is not allowed")


def _untagged(expected: type, value: object, immutable: bool) -> object:
    if not isinstance(value, expected):
        raise CborError(f"the tag must hold a value of the type {expected.__name__}")
    return value


def _bignum(value: object, immutable: bool, *, is_negative: bool = False) -> object:
    if not isinstance(value, bytes) or len(value) > _MAX_BIGNUM_BYTES:
        raise CborError(f"a bignum must be a byte string of at most {_MAX_BIGNUM_BYTES} bytes")
    return -1 - int.from_bytes(value) if is_negative else int.from_bytes(value)


_ACCEPTED_TAGS: dict[int, Callable[[object, bool], object]] = {
    2: _bignum,
    3: partial(_bignum, is_negative=True),
    64: partial(_untagged, bytes),  # JavaScript's Uint8Array
    258: partial(_untagged, list),  # a set
    259: partial(_untagged, dict),  # JavaScript's Map
    55799: partial(_untagged, object),  # self-described CBOR
}


class _Decoders(local):
    """One reusable decoder per thread. Creating a decoder costs more than decoding a small body."""

    def __init__(self) -> None:
        self.decoder = CBORDecoder(
            BytesIO(),
            tag_hook=_refuse_tag,
            semantic_decoders={**dict.fromkeys(_BUILT_IN_TAGS, _refuse_value), **_ACCEPTED_TAGS},
            max_depth=MAX_DEPTH,
            allow_duplicate_keys=False,
            strict_hashable_types=True,
        )


_decoders = _Decoders()


def decode_map(body: bytes) -> dict[str, object]:
    """Decode one CBOR map with text keys. Byte-string keys are converted to text.

    Raises:
        CborError: The body is not a single strict CBOR map.
    """
    stream = BytesIO(body)
    decoder = _decoders.decoder
    decoder.fp = stream
    try:
        decoded: dict[Any, object] = decoder.decode()
    except CBORDecodeError as error:
        raise CborError(str(error).split("\n", 1)[0]) from error
    if stream.tell() != len(body):
        raise CborError(f"{len(body) - stream.tell()} bytes after the map")
    if type(decoded) is not dict:
        raise CborError("the body must be a map")
    return _with_text_keys(decoded) if bytes in map(type, decoded) else decoded


def _with_text_keys(fields: dict[str | bytes, object]) -> dict[str, object]:
    texts: dict[str, object] = {}
    for name, value in fields.items():
        try:
            text = name.decode() if isinstance(name, bytes) else name
        except UnicodeDecodeError as error:
            raise CborError("a map key is not UTF-8") from error
        if text in texts:
            raise CborError(f"duplicate map key {text!r}")
        texts[text] = value
    return texts


def check_items(body: bytes, max_items: int) -> None:
    """Count the items of a body that may be malformed. An item that is not flat may count as up to 17.

    A decoded item can cost 70 times its encoded size, so the size limit does not bound the cost of a refusal. Only the
    items that make up sets and maps are numerous in a valid request. These *flat* items are short byte strings, null
    and the heads of pairs. A pattern skips them several times faster than the decoder creates them.

    Raises:
        TooLarge: The body has too many items.
    """
    match_run, position, items, other_items, end = _run_pattern(), 0, 0, 0, len(body)
    while position < end:
        if run := match_run(body, position):
            items += min(_RUN_ITEMS, run.end() - position)
            position = run.end()
        else:
            items, other_items = items + 1, other_items + 1
            major, size, position = body[position] & 0xE0, body[position] & 0x1F, position + 1
            if size >= 24:
                start, position = position, position + (1 << size - 24 if size < 28 else 0)
                size = int.from_bytes(body[start:position])
            if major in (BYTES, _TEXT):
                position += size
            elif major == ARRAY and size > _MAX_ARRAY_ITEMS:
                break
        if items > max_items or other_items > _MAX_OTHER_ITEMS:
            break
    else:
        return
    raise TooLarge("the request has too many CBOR items; send fewer keys, members or fields")


@cache
def _run_pattern() -> Callable[[bytes, int], re.Match[bytes] | None]:
    tiny = b"|".join(rb"\x%02x.{%d}" % (BYTES + size, size) for size in range(24))
    short = b"|".join(rb"\x%02x.{%d}" % (size, size) for size in range(256))
    # Java's encoders give pairs an indefinite length, and JavaScript's encoders tag each byte string.
    flat = rb"\x82|%b|\x58(?:%b)|\xf6|\xff|\x9f(?![\x80-\xbf\xff])|\xd8\x40(?=[\x40-\x5b])" % (tiny, short)
    return re.compile(rb"(?:%b){1,%d}+" % (flat, _RUN_ITEMS), re.DOTALL).match


def with_lists_of_one(fields: Mapping[str, object], name: str, lists: list[list[bytes]]) -> bytes:
    """Encode a map of ``fields`` (at most 22) and one more field, ``name``, whose value is ``lists``.

    This function is optimized for the usual case, in which each list holds one byte string. The CBOR encoder takes 0.8
    µs for such a list. Reusing a cached CBOR header for each string length takes 0.2 µs.
    """
    try:
        strings = [only for (only,) in lists]
    except ValueError:
        return dumps({**fields, name: lists})
    rest, column = dumps(fields), chain.from_iterable(zip(map(_head_in_list, map(len, strings)), strings, strict=True))
    return b"".join([bytes((rest[0] + 1,)), rest[1:], dumps(name), head(ARRAY, len(lists)), *column])


@lru_cache(maxsize=4096)
def _head_in_list(size: int) -> bytes:
    return head(ARRAY, 1) + head(BYTES, size)


def head(major: int, size: int) -> bytes:
    """Return an item's head: major type (upper three bits) and size. Source: RFC 8949, section 3."""
    if size < 24:
        return (major + size).to_bytes()
    if size < 1 << 8:
        return _head8(major + 24, size)
    if size < 1 << 16:
        return _head16(major + 25, size)
    if size < 1 << 32:
        return _head32(major + 26, size)
    return _head64(major + 27, size)
