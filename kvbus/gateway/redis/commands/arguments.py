"""The parsing of numbers, times and scan options, with the rules and the error messages of Redis."""

import re
from collections.abc import Sequence
from decimal import Context, Decimal
from typing import NamedTuple

from kvbus.gateway.redis.patterns import Pattern, compile_pattern
from kvbus.gateway.redis.replies import RedisError, shown, syntax_error
from kvbus.gateway.redis.view import MAX_KEY_BYTES

MIN_INTEGER, MAX_INTEGER = -(1 << 63), (1 << 63) - 1
TIME_UNITS = {b"EX": (1000, False), b"PX": (1, False), b"EXAT": (1000, True), b"PXAT": (1, True)}
"""The milliseconds per unit of each time option, and whether the time is a Unix time."""

_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_FLOAT = re.compile(rb"[+-]?(?:(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:e[+-]?[0-9]{1,4})?|inf|infinity)", re.IGNORECASE)
_LONGEST_FLOAT = 5120
# The range of the C type long double, with which Redis computes.
_ARITHMETIC = Context(prec=40, Emax=4931, traps=[])
_DEFAULT_COUNT = 10


def checked_keys(keys: list[bytes]) -> tuple[bytes, ...]:
    """Return the distinct keys of a request."""
    for key in keys:
        if not 0 < len(key) <= MAX_KEY_BYTES:
            raise RedisError(
                f"a key must have 1 to {MAX_KEY_BYTES} bytes, and this one has {len(key)}", kind="key_size"
            )
    return tuple(keys if len(keys) == 1 else dict.fromkeys(keys))


def integer(text: bytes, message: str = "value is not an integer or out of range") -> int:
    """Parse a signed 64-bit integer. Redis accepts only the canonical form, so ``007`` and ``+7`` are errors."""
    if _INTEGER.fullmatch(text) and MIN_INTEGER <= (number := int(text)) <= MAX_INTEGER:
        return number
    raise RedisError(message)


def integer_sum(number: int, by: int) -> int:
    if not MIN_INTEGER <= number + by <= MAX_INTEGER:
        raise RedisError("increment or decrement would overflow")
    return number + by


def decimal(text: bytes, message: str = "value is not a valid float") -> Decimal:
    if len(text) > _LONGEST_FLOAT or not _FLOAT.fullmatch(text):
        raise RedisError(message)
    return Decimal(text.decode())


def decimal_sum(number: Decimal, by: Decimal) -> bytes:
    """Return the sum as text with at most 17 decimal places and no exponent."""
    total = _ARITHMETIC.add(number, by)
    if not total.is_finite():
        raise RedisError("increment would produce NaN or Infinity")
    return f"{total:z.17f}".rstrip("0").removesuffix(".").encode()


def ttl_ms(command: bytes, unit: bytes, text: bytes, now_ms: int, *, lowest: int = 1) -> int:
    """Convert the argument of a time option to a TTL, which is 0 or less if the time has passed."""
    scale, is_absolute = TIME_UNITS[unit]
    milliseconds = integer(text) * scale
    expires_at_ms = milliseconds if is_absolute else now_ms + milliseconds
    if milliseconds < lowest or expires_at_ms > MAX_INTEGER:
        raise RedisError(f"invalid expire time in '{shown(command.lower())}' command")
    return expires_at_ms - now_ms


class ScanOptions(NamedTuple):
    """The cursor and the options of ``SCAN``, ``HSCAN`` or ``SSCAN``."""

    cursor: int
    pattern: Pattern
    wanted_keys: int
    type_name: bytes | None


def scan_options(arguments: Sequence[bytes], *, accepts_type: bool = False) -> ScanOptions:
    if not (arguments[0].isdigit() and len(arguments[0]) <= 20):
        raise RedisError("invalid cursor")
    options = {name.upper(): value for name, value in zip(arguments[1::2], arguments[2::2], strict=False)}
    allowed = {b"MATCH", b"COUNT", b"TYPE"} if accepts_type else {b"MATCH", b"COUNT"}
    count = integer(options[b"COUNT"]) if b"COUNT" in options else _DEFAULT_COUNT
    if len(arguments) % 2 == 0 or not options.keys() <= allowed or count < 1:
        raise syntax_error()
    wanted_type = options[b"TYPE"].lower() if b"TYPE" in options else None
    return ScanOptions(int(arguments[0]), compile_pattern(options.get(b"MATCH", b"*")), count, wanted_type)
