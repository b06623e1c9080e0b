"""Validation and merging of records from other nodes.

The version algebra assumes well-formed records, so every incoming record is validated first. Records with a common
layout are checked at fixed offsets. All others are decoded and checked against every rule of RECORD.md.
"""

from collections.abc import Iterable, Sequence

from kvbus_modes.ap.versions.overwrites import MANY, all_simple, can_replace
from kvbus_modes.ap.versions.record import HEAD_BYTES, decode_record
from kvbus_modes.ap.versions.siblings import merge

_MAX_SIBLINGS = 4096
"""The most siblings that an incoming record may have, which is four times the highest sibling cap.

This leaves room for merges of correct replicas, and such a record is still quick to parse.
"""


def check(record: bytes) -> None:
    """Check that ``record`` is canonical and has no more siblings than correct nodes produce.

    Raises:
        ValueError: The record is not canonical or has too many siblings.
    """
    if can_replace(record, None):
        return
    if int.from_bytes(record[1:HEAD_BYTES], "little") > _MAX_SIBLINGS:
        raise ValueError(f"a record from another node may have at most {_MAX_SIBLINGS} siblings")
    decode_record(record)


def check_all(records: Sequence[bytes]) -> None:
    """Check that all ``records`` are canonical.

    Raises:
        ValueError: A record is not canonical.
    """
    if len(records) < MANY or not all_simple(records):
        for record in records:
            if not can_replace(record, None):
                check(record)


def all_valid(records: Iterable[bytes | None]) -> bool:
    """Return whether every record that is not None is canonical."""
    try:
        for record in records:
            if record is not None:
                check(record)
    except ValueError:
        return False
    return True


def accept(record: bytes, current: bytes | None) -> bytes:
    """Merge ``record`` with the local record ``current``.

    Return ``record`` itself if there is no local record, or if ``record`` supersedes the local record.

    Raises:
        ValueError: ``record`` is not canonical.
    """
    if current is None:
        check(record)
        return record
    if can_replace(record, current):
        return record
    check(record)
    return merge(record, current)
