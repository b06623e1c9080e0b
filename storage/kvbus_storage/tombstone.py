"""The tombstone (deletion marker) that replaces the record of a deleted key."""

from typing import Final

TOMBSTONE: Final = bytes(bytearray(b"\0kvbus removed\0"))
"""The tombstone. It is compared by identity, so a record with the same bytes is still an ordinary record.

The object is created at run time, so that Python cannot share it with an equal bytes literal.
"""
