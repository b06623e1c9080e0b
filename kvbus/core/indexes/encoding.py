"""The encoding of JSON values in the keys of index entries. Source: FORMATS.md, "Index records".

Encoded values sort like the values themselves, none is a prefix of another, and none starts with 0xff.

This is a stored format. Each replica finds a record's old entry by encoding the record again, so the result may depend
neither on the Python version, nor on its settings, nor on the depth of the stack. Numbers therefore stay literals,
nesting has a fixed limit, and times must match a fixed pattern. A change needs a new version of the definitions.
"""

import json
import re
from array import array
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from hashlib import blake2b
from itertools import accumulate
from typing import Final

MISFIT, NULL, VALUE = b"\x01", b"\x02", b"\x03"
"""The first byte of an encoded value. A *misfit* is invalid JSON, a value of another kind, or a missing field."""
AFTER_VALUES = b"\xff"
INVALID: Final = object()
"""Stands for a value that is a misfit of every kind."""
ORDERED_TEXT_BYTES = 256
"""Longer text is cut at this size and followed by its hash."""
_MAX_DEPTH, _MAX_DIGITS = 64, 128

_NUMBER = re.compile(rb"(-?)([0-9]+)(?:\.([0-9]+))?(?:[eE]([-+]?[0-9]{1,9}))?")
_EXPONENT_BIAS = 0x8000
_NEGATIVE, _ZERO, _POSITIVE = VALUE + b"\x02", VALUE + b"\x03", VALUE + b"\x04"
_INFINITIES = {b"-Infinity": VALUE + b"\x01", b"Infinity": VALUE + b"\x05"}
_INVERTED = bytes(range(255, -1, -1))

_CLOCK = "(?:[01][0-9]|2[0-3]):[0-5][0-9]"
_TIME = re.compile(
    rf"[0-9]{{4}}-[0-9]{{2}}-[0-9]{{2}}"
    rf"(?:[T ]{_CLOCK}(?::[0-5][0-9](?:\.[0-9]{{1,30}}+)?+)?+(?:Z|[-+](?:[01][0-9]|2[0-3]):?+[0-5][0-9])?+)?+"
)
_FIRST_UTC = datetime.min.replace(tzinfo=UTC)
_FIRST_NAIVE = _FIRST_UTC.replace(tzinfo=None)

_DEPTH_CHANGES = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_OPENING_BRACKET = ord("[")
_NOT_OPENING_BRACKETS = bytes(each for each in range(256) if each not in b"[{")
_NEITHER_BRACKETS_NOR_QUOTES = bytes(each for each in range(256) if each not in b'[]{}"')
_decode = json.JSONDecoder(parse_int=str.encode, parse_float=str.encode, parse_constant=str.encode).raw_decode


def parse(value: bytes) -> object:
    """Return the JSON in ``value``, with each number as the bytes of its literal, or ``INVALID``."""
    is_flat = value.rfind(b"{") <= 0 and _OPENING_BRACKET not in value
    if not is_flat and len(value.translate(None, _NOT_OPENING_BRACKETS)) > _MAX_DEPTH and _depth(value) > _MAX_DEPTH:
        return INVALID
    try:
        text = value.decode().strip(" \t\r\n")
        parsed, end = _decode(text)
    except ValueError:
        return INVALID
    return parsed if end == len(text) else INVALID


def _depth(value: bytes) -> int:
    """Return the deepest nesting outside strings. It is exact up to the first error, at which the parser stops."""
    unescaped = value.replace(b"\\\\", b"").replace(b'\\"', b"")
    parts = unescaped.translate(_DEPTH_CHANGES, _NEITHER_BRACKETS_NOR_QUOTES).split(b'"')
    return max(accumulate(array("b", b"".join(parts[::2]))), default=0)


def terminated(data: bytes) -> bytes:
    """Encode bytes so that they keep their order, whatever follows them."""
    return data.replace(b"\0", b"\0\xff") + b"\0\x01"


def utf8(text: str) -> bytes:
    """Encode text from JSON, whose escapes can name single surrogates."""
    return text.encode("utf-8", "surrogatepass")


def _text(value: object) -> bytes:
    if type(value) is not str:
        return NULL if value is None else MISFIT
    data = utf8(value)
    if len(data) > ORDERED_TEXT_BYTES:
        data = data[:ORDERED_TEXT_BYTES] + blake2b(data, digest_size=16).digest()
    return VALUE + terminated(data)


def _number(value: object) -> bytes:
    if type(value) is str:
        # A Decimal is stored as text.
        value = utf8(value)
    if type(value) is not bytes:
        return NULL if value is None else MISFIT
    if (match := _NUMBER.fullmatch(value)) is None:
        return _INFINITIES.get(value, MISFIT)
    sign, whole, fraction, exponent = match.groups(b"")
    if not (digits := (whole + fraction).lstrip(b"0")):
        return _ZERO
    magnitude, digits = _EXPONENT_BIAS + len(digits) - len(fraction) + int(exponent or 0), digits.rstrip(b"0")
    if len(digits) > _MAX_DIGITS or not 0 <= magnitude < 2 * _EXPONENT_BIAS:
        return MISFIT
    body = magnitude.to_bytes(2) + digits + b"\0"
    return _NEGATIVE + body.translate(_INVERTED) if sign else _POSITIVE + body


def _time(value: object) -> bytes:
    if type(value) is not str or _TIME.fullmatch(value) is None:
        return NULL if value is None else MISFIT
    try:
        # Python versions disagree about other forms, such as the hour 24, which the pattern has excluded.
        time = datetime.fromisoformat(value)
    except ValueError:
        return MISFIT
    elapsed = time - (_FIRST_NAIVE if time.tzinfo is None else _FIRST_UTC)
    # An offset can move a time to the day before the year 1.
    return VALUE + (((elapsed.days + 1) * 86_400 + elapsed.seconds) * 1_000_000 + elapsed.microseconds).to_bytes(8)


def _bool(value: object) -> bytes:
    if type(value) is not bool:
        return NULL if value is None else MISFIT
    return VALUE + value.to_bytes()


KINDS: Mapping[str, Callable[[object], bytes]] = {"text": _text, "number": _number, "time": _time, "bool": _bool}
"""The function that encodes a result of :func:`parse`, for each kind of field."""
