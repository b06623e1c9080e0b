"""The regular expressions of the CBOR items that the fast parsers accept. Source: RFC 8949, section 3.

A pattern for a number or a size has two groups: an argument that is part of the item's first byte, and one that follows
that byte. The patterns need ``re.DOTALL``.
"""

from kvbus.wire.cbor import BYTES

_TEXT = 0x60


def _counted(first_byte: int, sizes: range, each: bytes) -> bytes:
    """Return a pattern that matches a length byte followed by that many bytes."""
    return b"|".join(rb"\x%02x%b{%d}" % (first_byte + size, each, size) for size in sizes)


ANY_NUMBER = rb"(?:([\x00-\x17])|[\x18-\x1b]((?<=\x18).|(?<=\x19)..|(?<=\x1a).{4}|(?<=\x1b).{8}))"
SHORT_NUMBER = rb"(?:([\x00-\x17])|[\x18-\x1a]((?<=\x1a)....|(?<=\x19)..|(?<=\x18).))"
"""A number of at most 32 bits."""
BYTES_HEAD = rb"(?:([\x40-\x57])|[\x58\x59]((?<=\x58).|(?<=\x59)..))"
"""The head of a byte string that is shorter than 64 KiB."""
SHORT_TEXT = _counted(_TEXT, range(1, 24), b"[ -~]")
"""Printable ASCII of 1 to 23 characters, with its head. The pattern has no group and needs parentheses."""
KEY = rb"(?:(%b)|\x58(%b))" % (_counted(BYTES, range(1, 24), b"."), _counted(0, range(24, 128), b"."))
"""A byte string of 1 to 127 bytes. The group that matches begins with one byte of the head."""
