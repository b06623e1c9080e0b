"""Range reads on one replica, and the limits on the size of a SCAN response."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from struct import pack
from typing import NamedTuple

from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES, partition_of_key
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.incoming import all_valid
from kvbus_modes.ap.versions.record import ONE, ONE_BYTES, ONE_SIBLING, spans

ANSWER_WORK = 1024
"""The limit on the work that a coordinator needs to process one response, in the units of :func:`work_of`.

This is also the most records that a response may hold.
"""
_ANSWER_BYTES = 1 << 20
_CONTEXT_BYTES_A_RECORD = 16
_SIBLING_WORK = 4


class ScanResult(NamedTuple):
    """A replica's scan response: sorted engine keys, their records and whether the end of the range was reached.

    ``work`` is the estimated cost of reading local records. It is 0 in a response from a peer.
    """

    keys: list[bytes]
    records: list[bytes]
    exhausted: bool
    work: int = 0

    def is_valid_for(self, start: bytes, end: bytes, prefix: bytes, trusted: Iterable[ScanResult] = ()) -> bool:
        """Return whether this is a valid response, with ascending keys in the requested range and valid records.

        Replicas are usually equal, so the check is skipped if ``trusted`` has an equal response to the same request.
        """
        if self.keys and any(self.keys == other.keys and self.records == other.records for other in trusted):
            return True
        keys = self.keys
        if not keys:
            return self.exhausted
        if len(keys) > ANSWER_WORK or not start <= keys[0] <= keys[-1] < end:
            return False
        if not all(key.startswith(prefix, ENGINE_HEAD_BYTES) for key in keys):
            return False
        return all(a < b for a, b in pairwise(keys)) and all_valid(self.records)


UNREADABLE_SCAN = ScanResult([], [], False)
"""The response of a replica that is corrupt, rebuilding or being moved."""


def partitions_of(start: bytes, end: bytes) -> range:
    """Return the partitions between two engine keys of one keyspace."""
    return range(partition_of_key(start), partition_of_key(end) + 1)


def collect(replica: Replica, start: bytes, end: bytes, prefix: bytes, limit: int, reverse: bool = False) -> ScanResult:
    """Read up to ``limit`` local records between two engine keys of a keyspace, within the limits of one response.

    With ``reverse``, the records are taken from the end of the range. The result is in ascending order in either case.
    """
    if replica.is_rebuilding:
        return UNREADABLE_SCAN
    keys: list[bytes] = []
    records: list[bytes] = []
    size = work = 0
    space = start[:4]
    step = -1 if reverse else 1
    for partition in partitions_of(start, end)[::step]:
        low = space + pack(">H", partition) + prefix
        for key, record in replica.iterate(max(start, low), min(end, low + AFTER_ALL), reverse=reverse):
            keys.append(key)
            records.append(record)
            size += len(key) + len(record)
            work += work_of(record)
            if len(keys) >= limit or work >= ANSWER_WORK or size >= _ANSWER_BYTES:
                return ScanResult(keys[::step], records[::step], False, work)
    return ScanResult(keys[::step], records[::step], True, work)


def work_of(record: bytes) -> int:
    """Estimate the cost of validating, merging and reading ``record``.

    Contexts and siblings have to be parsed, but values do not. A record with one sibling and a typical context costs 1
    unit, which is about 2 µs.
    """
    if record.startswith(ONE_SIBLING) and len(record) >= ONE_BYTES:
        context_bytes: int = ONE.unpack_from(record)[7]
        return max(1, context_bytes // _CONTEXT_BYTES_A_RECORD)
    contexts = [span.value_begin - span.context_begin for span in spans(record)]
    return 1 + _SIBLING_WORK * len(contexts) + sum(contexts) // _CONTEXT_BYTES_A_RECORD
