"""Strict CBOR encoding and decoding of message bodies, each of which is a single map.

The decoder rejects duplicate keys, nesting deeper than 16, keys that are neither text nor bytes, and trailing bytes. It
accepts only the tags that restate a type of the protocol, and it never produces more data than the body contains.

Source: RFC 8949; PROTOCOL.md, "Body".
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from io import BytesIO
from itertools import chain
from struct import Struct
from threading import local
from typing import Any

from cbor2 import CBORDecodeError, CBORDecoder, CBORTag, dumps

__all__ = ["ARRAY", "BYTES", "MAX_DEPTH", "NUMBER", "CborError", "decode_map", "dumps", "head", "with_lists_of_one"]

MAX_DEPTH = 16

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
