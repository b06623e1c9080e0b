"""How long the values of a record live, and since when none does: its versions are deleted, or have expired."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from struct import Struct

from kvbus_modes.ap.versions.context import ENTRY_BYTES
from kvbus_modes.ap.versions.record import (
    DOT_END,
    EXPIRING,
    EXPIRY,
    ONE_BYTES,
    ONE_SIBLING,
    SIBLING_BYTES,
    TOMBSTONE,
    VALUE,
    latest,
    spans,
)
from kvbus_modes.ap.versions.siblings import LOGICAL_BITS

_timestamp = Struct("<Q").unpack_from
_FLAGS = slice(DOT_END + 8, DOT_END + 9)
"""Of the first sibling: where that lives always, the record does."""
_LIVES, _DELETED = bytes((VALUE,)), bytes((TOMBSTONE,))
_TIMESTAMP_IN_SIBLING = ENTRY_BYTES


def dead_since(record: bytes) -> float:
    """Return the time, in ms since 1970, from which on nothing lives in ``record``; inf where something always does.

    That of a value with an expiry may lie ahead.
    """
    if record[_FLAGS] == _LIVES:
        return inf
    if record.startswith(ONE_SIBLING):
        if record[_FLAGS] == _DELETED:
            return float(_timestamp(record, DOT_END)[0] >> LOGICAL_BITS)
        return float(EXPIRY.unpack_from(record, ONE_BYTES)[0])
    latest = 0.0
    for span in spans(record):
        if span.flags == VALUE:
            return inf
        if span.flags == EXPIRING:
            latest = max(latest, EXPIRY.unpack_from(record, span.begin + SIBLING_BYTES)[0])
        else:
            latest = max(latest, _timestamp(record, span.begin + _TIMESTAMP_IN_SIBLING)[0] >> LOGICAL_BITS)
    return latest


def remaining_lives(record: bytes, wall_ms: int, newest: bool = False) -> list[int | None]:
    """Return for each value that ``siblings.read`` gives how many ms it has left; None: it does not expire.

    Of equal values, which are one, the longest life counts.
    """
    if record.startswith(ONE_SIBLING) and record[_FLAGS] == _LIVES:
        return [None]
    found = spans(record)
    lives: dict[bytes, float] = {}
    for span in [latest(record, found)] if newest and found else found:
        end: float = inf if span.flags == VALUE else 0.0
        if span.flags == EXPIRING:
            end = EXPIRY.unpack_from(record, span.begin + SIBLING_BYTES)[0]
        if end > wall_ms:
            value = record[span.value_begin : span.end]
            lives[value] = max(end - wall_ms, lives.get(value, 0.0))
    return [None if life == inf else int(life) for life in lives.values()]


def first_death(pairs: Iterable[tuple[bytes, bytes]]) -> float:
    """Return the earliest :func:`dead_since` of records with their keys; inf where there is none."""
    return min([dead_since(record) for _, record in pairs if record[_FLAGS] != _LIVES], default=inf)
