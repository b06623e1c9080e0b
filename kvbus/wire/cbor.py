"""Strict CBOR encoding and decoding of message bodies, each of which is a single map.

The decoder rejects duplicate keys, nesting deeper than 16, keys that are neither text nor bytes, and trailing bytes. It
accepts only the tags that restate a type of the protocol, and it never produces more data than the body contains.

A decoded item can cost 70 times its encoded size, so the size limit does not bound the cost of a refusal. Only members
and fields are numerous in a valid request. :func:`decode_large_map` therefore checks their form without decoding them,
and limits the number of all other items.

Source: RFC 8949; PROTOCOL.md, "Body" and "Limits and safety".
"""

import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache, lru_cache, partial
from io import SEEK_CUR, BytesIO
from itertools import chain, pairwise
from struct import Struct
from threading import local
from typing import Any, NamedTuple

from cbor2 import CBORDecodeError, CBORDecoder, CBORTag, dumps

from kvbus.core.transaction import MAX_KEYS
from kvbus.errors import TooLarge

__all__ = [
    "ARRAY",
    "BYTES",
    "LARGE_BYTES",
    "MAX_DEPTH",
    "NUMBER",
    "CborError",
    "DeferredArray",
    "decode_large_map",
    "decode_map",
    "dumps",
    "head",
    "with_lists_of_one",
]

MAX_DEPTH = 16
LARGE_BYTES = 1 << 18
"""A body of at most this many bytes is cheap to decode, whatever it contains."""
MAX_READS = 150_000
"""The limit on the heads, lengths and strings of a larger request. A watch of 65,536 partitions needs 131,000."""
_READS_PER_ARRAY = 16
"""Checking a short array of members or fields takes about as long as this many reads."""
_DEFERRED_NAMES = (b"members", b"add", b"remove", b"fields")
_TUPLE_ITEMS = 3
"""An array of this length may be a put or a pair that follows a value such as ``b"add"``, so it is never deferred."""
_DEFERRED_TAG, _PLACEHOLDER = 0xFFFF, b"\xd9\xff\xff\x00"
"""IANA reserves this tag as invalid."""
_SLICE_BYTES = 1 << 14
_RUN_LENGTHS = (64, 8, 1)
_LONG_BYTES = 256
_SET_HEAD, _BREAK = b"\xd9\x01\x02", b"\xff"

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


def _new_decoder(tags: Mapping[int, Callable[[object, bool], object]], read_size: int = 4096) -> CBORDecoder:
    return CBORDecoder(
        BytesIO(),
        tag_hook=_refuse_tag,
        semantic_decoders={**dict.fromkeys(_BUILT_IN_TAGS, _refuse_value), **_ACCEPTED_TAGS, **tags},
        read_size=read_size,
        max_depth=MAX_DEPTH,
        allow_duplicate_keys=False,
        strict_hashable_types=True,
    )


class _Decoders(local):
    """One reusable decoder per thread. Creating a decoder costs more than decoding a small body."""

    def __init__(self) -> None:
        self.decoder = _new_decoder({})


_decoders = _Decoders()


def decode_map(body: bytes, large: _LargeBody | None = None) -> dict[str, object]:
    """Decode one CBOR map with text keys. Byte-string keys are converted to text.

    Raises:
        CborError: The body is not a single strict CBOR map.
    """
    stream = large or BytesIO(body)
    decoder = large.new_decoder() if large else _decoders.decoder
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
            raise CborError(f"duplicate map key {text[:64]!r}")
        texts[text] = value
    return texts


class DeferredArray(NamedTuple):
    """A well-formed array of members or fields that is still encoded. ``cuts`` divides it into slices of ``body``."""

    body: bytes
    cuts: list[int]
    length: int

    def slices(self) -> Iterator[Any]:
        """Decode the items, one list at a time."""
        for start, end in pairwise(self.cuts):
            yield decode_map(b"\xa1\x60\x9f%b\xff" % self.body[start:end])[""]


def decode_large_map(body: bytes, *, is_needed_again: bool = False) -> dict[str, object]:
    """Decode a request like :func:`decode_map`, but return its members and fields as a :class:`DeferredArray` each.

    If ``is_needed_again``, the body and its fields stay in memory until the next call.

    Raises:
        CborError: The body is not a single strict CBOR map.
        TooLarge: The body has too many other items.
    """
    fields = _fields_or_error(body)
    if not is_needed_again:
        _fields_or_error.cache_clear()
    if isinstance(fields, Exception):
        raise fields
    return dict(fields)


@lru_cache(maxsize=1)
def _fields_or_error(body: bytes) -> dict[str, object] | Exception:
    """Decode a body only once, although the request queue and the parser both ask for it."""
    stream = _LargeBody(body)
    try:
        return decode_map(body, stream)
    except CborError as error:
        message = (
            f"the request has too many keys or other CBOR items; a transaction may have {MAX_KEYS} keys, and members "
            "and fields must be byte strings"
        )
        return TooLarge(message) if stream.reads_left < 0 else error


class _LargeBody(BytesIO):
    """A stream that ends after ``MAX_READS`` reads, and replaces arrays of members and fields with placeholders."""

    def __init__(self, body: bytes) -> None:
        super().__init__(body)
        self._body, self.reads_left = body, MAX_READS
        # Only an update may have fields that are null, and it has no other array.
        self._allows_null = True
        self._deferred: list[DeferredArray] = []

    def new_decoder(self) -> CBORDecoder:
        """Return a decoder without a buffer, so that each read returns one head, one length or one string."""
        # A placeholder that the sender has forged finds the list empty.
        return _new_decoder({_DEFERRED_TAG: lambda _value, _immutable: self._deferred.pop()}, read_size=1)

    def read(self, size: int | None = -1) -> bytes:
        self.reads_left -= 1
        data = super().read(size) if self.reads_left >= 0 else b""
        if data in _DEFERRED_NAMES:
            self._defer(are_pairs=data == b"fields")
        return data

    def _defer(self, *, are_pairs: bool) -> None:
        """Skip to a placeholder for the next item, if that item is an array of members or of pairs."""
        body, start = self._body, self.tell()
        major, size, position = _read_head(body, start + 3 * body.startswith(_SET_HEAD, start))
        if major != ARRAY:
            return
        self.reads_left -= _READS_PER_ARRAY
        cuts, length = [position], 0
        runs = _runs(body, position, len(body) if size is None else size, are_pairs, allows_null=self._allows_null)
        for run_length, position in runs:
            length += run_length
            if position - cuts[-1] > _SLICE_BYTES:
                cuts.append(position)
        if length > _TUPLE_ITEMS and (body.startswith(_BREAK, position) if size is None else length == size):
            self._deferred.append(DeferredArray(body, [*cuts, position], length))
            self._allows_null = False
            self.seek(position + (size is None) - len(_PLACEHOLDER))
            self.seek(-self.write(_PLACEHOLDER), SEEK_CUR)


def _runs(body: bytes, position: int, left: int, are_pairs: bool, *, allows_null: bool) -> Iterator[tuple[int, int]]:
    """Yield the length and the end of each run of members or pairs, up to ``left`` items or an item of another form.

    The patterns are faster than the decoder and create no objects. They match only strings below 256 bytes.
    """
    patterns = _run_patterns(are_pairs, allows_null)
    while True:
        for length, match in patterns:
            while left >= length and (run := match(body, position)):
                left, position = left - length, run.end()
                yield length, position
        end = _pair_end(body, position, allows_null) if are_pairs else _string_end(body, position)
        if not left or end - position < _LONG_BYTES:
            return
        left, position = left - 1, end
        yield 1, position


@cache
def _run_patterns(
    are_pairs: bool, allows_null: bool
) -> list[tuple[int, Callable[[bytes, int], re.Match[bytes] | None]]]:
    tiny = [rb"\x%02x%b" % (BYTES + size, b"." * size) for size in range(24)]
    short = b"|".join(rb"\x%02x.{%d}" % (size, size) for size in range(_LONG_BYTES))
    # A length may take more bytes than it needs. JavaScript's encoders tag each byte string, and Java's encoders give
    # pairs an indefinite length.
    heads, any_tiny = rb"\x58|\x59\0|\x5a\0{3}|\x5b\0{7}", b"|".join(tiny)
    item = rb"%b|\xd8\x40(?:%b)|(?:%b|\xd8\x40(?:%b))(?:%b)" % (any_tiny, any_tiny, heads, heads, short)
    smallest = [*tiny[:4], *(rb"\xd8\x40" + each for each in tiny[:3])]
    if are_pairs:
        # Each copy of ``item`` takes milliseconds to compile, so the name and the value share one.
        pair = (rb"(?!\xf6)(?:%b|\xf6){2}+" if allows_null else rb"(?:%b){2}+") % item
        item, smallest = rb"\x82%b|\x9f%b\xff" % (pair, pair), [rb"\x82%b\x40" % name for name in smallest]
    # The widest arrays consist of the smallest items. A run of equal sizes needs no branch, so it is much faster.
    runs = {32 * 32: [rb"(?:%b){32}+" % (each * 32) for each in smallest]}
    runs |= {n: [*(each * n for each in smallest), rb"(?:%b){%d}+" % (item, n)] for n in _RUN_LENGTHS}
    return [(length, re.compile(b"|".join(forms), re.DOTALL).match) for length, forms in runs.items()]


def _string_end(body: bytes, position: int) -> int:
    """Return the end of the byte string at ``position``, or 0 if there is none."""
    major, size, position = _read_head(body, position + 2 * body.startswith(b"\xd8\x40", position))
    return position + size if major == BYTES and size is not None and position + size <= len(body) else 0


def _pair_end(body: bytes, position: int, allows_null: bool) -> int:
    """Return the end of the pair at ``position``, or 0 if there is none."""
    major, size, position = _read_head(body, position)
    if major != ARRAY or size not in (2, None) or not (position := _string_end(body, position)):
        return 0
    end = position + 1 if allows_null and body.startswith(b"\xf6", position) else _string_end(body, position)
    return end if size else end + 1 if body.startswith(_BREAK, end) else 0


def _read_head(body: bytes, position: int) -> tuple[int | None, int | None, int]:
    """Return an item's major type (None if it has none), its size (None if it is indefinite) and its head's end."""
    if position >= len(body) or 28 <= body[position] & 0x1F <= 30:
        return None, None, position
    major, size, position = body[position] & 0xE0, body[position] & 0x1F, position + 1
    if size < 24:
        return major, size, position
    end = position + (1 << size - 24)
    return (major, int.from_bytes(body[position:end]), end) if size < 28 else (major, None, position)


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
