"""Expiry: the remaining TTLs of a record's values, and the time at which all its versions are deleted or expired."""

from collections.abc import Iterable, Sequence
from math import inf
from operator import itemgetter
from struct import Struct

from kvbus.ports.engine import RecordTimes
from kvbus_modes.ap.versions.context import ENTRY_BYTES
from kvbus_modes.ap.versions.record import (
    DOT_END,
    EXPIRING,
    EXPIRY,
    EXPIRY_BYTES,
    ONE_BYTES,
    ONE_SIBLING,
    SIBLING_BYTES,
    TOMBSTONE,
    VALUE,
    latest,
    spans,
)
from kvbus_modes.ap.versions.siblings import LOGICAL_BITS

_timestamp, _expiry = Struct("<Q").unpack_from, EXPIRY.unpack_from
_FLAGS = slice(DOT_END + 8, DOT_END + 9)
"""The flags of the first sibling. If that sibling is a value without a TTL, the record never expires."""
_flags_of = itemgetter(_FLAGS)
_LIVE, _DELETED, _EXPIRES = bytes((VALUE,)), bytes((TOMBSTONE,)), bytes((EXPIRING,))
_TIMESTAMP_IN_SIBLING = ENTRY_BYTES


def dead_since(record: bytes) -> float:
    """Return the time (Unix ms) from which ``record`` has no live value, or infinity if a value never expires.

    The time may be in the future if a value has a TTL.
    """
    if record[_FLAGS] == _LIVE:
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


def may_die(records: Iterable[bytes]) -> bool:
    """Return False if each record begins with a value that has no TTL, so that it never becomes garbage."""
    return {*map(_flags_of, records)} != {_LIVE}


def death_times(records: Sequence[bytes]) -> list[float]:
    """Return :func:`dead_since` of each record."""
    # Every flush and compaction passes its records through this loop, so a single value with a TTL avoids the call.
    return [
        inf
        if (flags := record[_FLAGS]) == _LIVE
        else _expiry(record, ONE_BYTES)[0]
        if flags == _EXPIRES and record[1] == 1 and not record[2]
        else dead_since(record)
        for record in records
    ]


def write_times(records: Sequence[bytes]) -> list[int]:
    """Return the time (Unix ms) at which the newest version of each record was written."""
    return [
        (_timestamp(record, DOT_END)[0] if record[1] == 1 and not record[2] else _newest_timestamp(record))
        >> LOGICAL_BITS
        for record in records
    ]


def _newest_timestamp(record: bytes) -> int:
    return max((_timestamp(record, span.begin + _TIMESTAMP_IN_SIBLING)[0] for span in spans(record)), default=0)


RECORD_TIMES = RecordTimes(death_times, write_times)


def is_deleted(record: bytes) -> bool:
    """Return whether the last write of ``record`` has left no live value."""
    return dead_since(record) <= _newest_timestamp(record) >> LOGICAL_BITS


def frees_space(record: bytes, previous: bytes, wall_ms: int) -> bool:
    """Return whether replacing ``previous`` leaves a dead record, or shortens the TTL without adding data."""
    death_ms = dead_since(record)
    return death_ms <= wall_ms or (death_ms < dead_since(previous) and len(record) <= len(previous) + EXPIRY_BYTES)


def deletes_among(records: Iterable[bytes]) -> list[int]:
    """Return the indices of the records that consist of one tombstone, as a delete without a context creates them."""
    return [at for at, record in enumerate(records) if record.startswith(ONE_SIBLING) and record[_FLAGS] == _DELETED]


def remaining_ttls(record: bytes, wall_ms: int, newest: bool = False) -> list[int | None]:
    """Return the remaining TTL in ms of each value that ``siblings.read`` returns, or None if it has no TTL.

    Equal values count as one value, which has the longest of their TTLs.
    """
    if record.startswith(ONE_SIBLING) and record[_FLAGS] == _LIVE:
        return [None]
    sibling_spans = spans(record)
    ttls: dict[bytes, float] = {}
    for span in [latest(record, sibling_spans)] if newest and sibling_spans else sibling_spans:
        end: float = inf if span.flags == VALUE else 0.0
        if span.flags == EXPIRING:
            end = EXPIRY.unpack_from(record, span.begin + SIBLING_BYTES)[0]
        if end > wall_ms:
            value = record[span.value_begin : span.end]
            ttls[value] = max(end - wall_ms, ttls.get(value, 0.0))
    return [None if ttl == inf else int(ttl) for ttl in ttls.values()]
