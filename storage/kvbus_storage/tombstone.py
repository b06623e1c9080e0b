"""The tombstone (deletion marker) that replaces the record of a deleted key."""

from __future__ import annotations

from typing import Final

REMOVED: Final = bytes(bytearray(b"\0kvbus removed\0"))
"""The tombstone is compared by identity, so a record with the same bytes is still an ordinary record.

It is created at run time, so that it cannot be the same object as any literal.
"""
