"""The id at the start of a lock's value. Nodes and restores tell locks from data by its constant part."""

import re

RANDOM_BYTES = 10
_MARK = b"kvlock".hex().encode()
_LOCK = re.compile(rb"\x00?%b[0-9a-f]{20} " % _MARK)
"""Nodes and backups hold a plain value of a typed keyspace after a zero byte."""


def new_lock_value(unique: bytes, published: bytes) -> bytes:
    """Return the value of a lock's key: an id of 32 hexadecimal digits, a space and the holder's own value."""
    return b"%b%b %b" % (_MARK, unique.hex().encode(), published)


def is_lock(value: bytes) -> bool:
    """Return whether a lock or a semaphore has written ``value``."""
    return _LOCK.match(value) is not None
