"""The glob-style patterns of ``SCAN`` and ``KEYS``."""

import re
from typing import NamedTuple

from kvbus.gateway.redis.replies import RedisError

MAX_PATTERN_BYTES = 1024
_TOKEN = re.compile(rb"(\*+)|(\?)|\[(\^?)((?:\\.|[^\]])*+)\]?|\\?(.)", re.DOTALL)
_RANGE = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


class Pattern(NamedTuple):
    """A compiled pattern. All matches start with ``prefix``."""

    prefix: bytes
    regex: re.Pattern[bytes]

    def matches(self, text: bytes) -> bool:
        return self.regex.fullmatch(text) is not None


def compile_pattern(pattern: bytes) -> Pattern:
    """Translate a pattern to a regular expression whose running time is not exponential in the number of stars."""
    if len(pattern) > MAX_PATTERN_BYTES:
        raise RedisError(f"a pattern may have {MAX_PATTERN_BYTES} bytes; use a shorter one")
    prefix, is_literal = b"", True
    between_stars = [b""]
    for star, any_byte, negation, ranges, literal in _TOKEN.findall(pattern):
        is_literal = is_literal and bool(literal)
        if is_literal:
            prefix += literal
        if star:
            between_stars.append(b"")
        else:
            between_stars[-1] += re.escape(literal) if literal else b"." if any_byte else _byte_class(negation, ranges)
    first, *others = between_stars
    # The earliest match of each middle part is as good as any later one, so the group need not backtrack.
    middle = b"".join(b"(?>.*?%b)" % part for part in others[:-1])
    return Pattern(prefix, re.compile(first + middle + (b".*" + others[-1] if others else b""), re.DOTALL))


def _byte_class(negation: bytes, ranges: bytes) -> bytes:
    if not ranges:
        return b"." if negation else b"(?!)"
    bounds = (b"".join(groups) for groups in _RANGE.findall(ranges))
    return b"[%b%b]" % (negation, b"".join(b"\\x%02x-\\x%02x" % (min(each), max(each)) for each in bounds))
