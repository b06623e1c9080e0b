"""Executes gets and scans on the local data, either after the leadership is confirmed or for a stale read."""

from __future__ import annotations

from kvbus.core.keyspace import AFTER_ALL, AFTER_KEYS, ENGINE_HEAD_BYTES, after_partition
from kvbus.errors import Corrupt, CorruptionError
from kvbus.ports.engine import Engine
from kvbus.ports.engine_ranges import iterate
from kvbus_modes.cp.frames import MAX_SCAN_PARTITIONS, WITH_TTL, Answer, GroupRequest
from kvbus_modes.cp.raft.entries import expiry_of, read_record
from kvbus_modes.cp.requests.ranges import DIRECTIONS, read_range
from kvbus_modes.cp.requests.scans import MAX_EXPIRED_KEYS, PAGE_BYTES, RESUMABLE, remaining_ttl

_CORRUPT_ADVICE = (
    "the replica is rebuilt automatically if another one is intact and all members are up, so retry later; "
    "if no replica is intact, restore a backup"
)


def read_local(engine: Engine, request: GroupRequest, wall_ms: int) -> tuple[list[Answer], list[bytes]]:
    """Execute a ``get`` or a ``scan``, and return the results and the expired keys.

    If the data is corrupt, the results are errors. No exception is raised.
    """
    expired: list[bytes] = []
    try:
        if request.kind == "get":
            records = engine.multi_get(request.keys)
            for key, record in zip(request.keys, records, strict=True):
                if record and 0 < expiry_of(record) <= wall_ms:
                    expired.append(key)
            found = [read_record(record, wall_ms) for record in records]
            if request.values[0] == WITH_TTL:
                for record, (_, values) in zip(records, found, strict=True):
                    if record and values:
                        values.append(remaining_ttl(record, wall_ms))
            return [*found], expired
        if (request.expected[0] or b"").startswith(DIRECTIONS):
            return [read_range(engine, request, wall_ms, expired)], expired
        return [_scan(engine, request, wall_ms, expired)], expired
    except CorruptionError as error:
        return [Corrupt(f"{error}; {_CORRUPT_ADVICE}")] * len(request.keys), []


def _scan(engine: Engine, request: GroupRequest, wall_ms: int, expired: list[bytes]) -> tuple[int, list[bytes]]:
    """Scan consecutive partitions. Return how many are exhausted, and a flat list of keys, values and TTLs.

    A TTL is the remaining time in ms as a u64, or empty if the value never expires. A scan that stops after
    many expired records appends the engine key at which it continues.
    """
    may_stop_early = (request.expected[0] or b"").startswith(RESUMABLE)
    start, prefix, limit = request.keys[0], request.values[0] or b"", int(request.expected[0] or b"1")
    head, partitions = start[:ENGINE_HEAD_BYTES], min(request.scan_partitions, MAX_SCAN_PARTITIONS)
    found: list[bytes] = []
    size = 0
    for exhausted in range(partitions):
        if exhausted:
            head = after_partition(head)
        first = head + prefix
        for key, record in iterate(engine, max(start, first), min(first + AFTER_ALL, head + AFTER_KEYS)):
            _, values = read_record(record, wall_ms)
            if not values:
                expired.append(key)
                if may_stop_early and len(expired) == MAX_EXPIRED_KEYS:
                    return exhausted, [*found, key + b"\0"]
                continue
            if len(found) == 3 * limit or size > PAGE_BYTES:
                return exhausted, found
            found += [key, values[0], remaining_ttl(record, wall_ms)]
            size += len(key) + len(values[0])
    return partitions, found
