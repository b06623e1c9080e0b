"""Increments: the leader works out the new number, and its entry is an ordinary write of that.

What stands at the key when the entry is applied is known beforehand, though those in front of it may not be committed
yet: a leader's log never changes before its own entries, so the entry is committed behind just these, or not at all.

An increment that names itself (``once``) is done once, however often it is asked for: beside the number its entry
writes a receipt, a record behind all user keys of the partition, under the hour and a hash. What is asked for again
within an hour is answered with the number in the receipt. Leaders remove receipts that are older than two hours.

An entry has one expiry time for all its keys, so a receipt is stored with the expiry time of its counter. That time
means nothing for the receipt: lookups ignore it, and the removal of expired records skips receipts.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from hashlib import blake2b
from itertools import chain, islice
from struct import pack

from kvbus.core.keyspace import AFTER_KEYS, ENGINE_HEAD_BYTES
from kvbus.errors import BadRequest, ClientError, CorruptionError
from kvbus.ports.engine import Engine
from kvbus_modes.cp.frames import Asked
from kvbus_modes.cp.raft.entries import Change, apply, expiry_of, read_record

Find = Callable[[Sequence[bytes]], Sequence[bytes | None]]
Numbers = list[bytes | ClientError]
"""What each increment of a request comes to: the new number as text, or why there is none."""

MOST_KEY_BYTES = ENGINE_HEAD_BYTES + len(AFTER_KEYS) - 1
"""Engine keys of users are no longer; those of receipts are."""
_HOUR_MS = 3_600_000
_BEFORE_ANY_EXPIRY_MS = 0
_REMOVED_TOGETHER = 500
_INTEGER = re.compile(rb"[+-]?[0-9]{1,19}")
_LEAST, _MOST = -(1 << 63), (1 << 63) - 1


class Ahead:
    """A group's records as they are when all that is in its log has been applied: ``entries``, from ``first`` on."""

    def __init__(self, entries: Sequence[bytes], first: int, find: Find) -> None:
        self._find = find
        self._next = first
        self._records: dict[bytes, bytes] = {}
        self.add(entries)

    def add(self, entries: Sequence[bytes]) -> None:
        """Take note of what is about to follow."""
        self._records |= apply(entries, self._next, self.find).records
        self._next += len(entries)

    def find(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the records at ``keys``."""
        others = [key for key in keys if key not in self._records]
        found = dict(zip(others, self._find(others), strict=True)) if others else {}
        return [self._records[key] if key in self._records else found[key] for key in keys]


def increments(asked: Asked, ahead: Ahead, time_ms: int) -> tuple[Change, Numbers]:
    """Return the entry of increments of one key, all together, and what each of them comes to."""
    key = asked.keys[0]
    receipts = [[] if once is None else _receipts(key, once, time_ms) for once in asked.expected]
    names = [name for each in receipts for name in each]
    record, *told = ahead.find([key, *names])
    known = {name: read_record(found, _BEFORE_ANY_EXPIRY_MS)[1] for name, found in zip(names, told, strict=True)}
    revision, values = read_record(record, time_ms)
    numbers: Numbers = []
    written: dict[bytes, bytes] = {}
    for by, own in zip(asked.values, receipts, strict=True):
        if done := next((known[name] for name in own if known[name]), None):
            numbers.append(done[0])
            continue
        number = _sum(values[0] if values else b"0", by or b"1")
        numbers.append(number)
        if isinstance(number, bytes):
            values = [number]
            written[key] = number
            if own:
                written[own[0]], known[own[0]] = number, [number]
    expires_at_ms = time_ms + asked.ttl_ms if asked.ttl_ms else 0
    if record and revision:
        expires_at_ms = expiry_of(record)
    return Change([*written], [*written.values()], [None] * len(written), time_ms, expires_at_ms), numbers


class Receipts:
    """Those that nobody needs any more: each hour a leader looks for them, one group at a time.

    ``heads`` returns what the engine keys of a group's records begin with.
    """

    def __init__(self, engine: Engine, heads: Callable[[int], Sequence[bytes]]) -> None:
        self._engine, self._heads = engine, heads
        # In which hour each group was last gone through.
        self._hours: dict[int, int] = {}

    def old(self, led: Sequence[int], wall_ms: int) -> tuple[int, list[bytes]]:
        """Return one of the groups in ``led``, and keys to remove from it."""
        hour = wall_ms // _HOUR_MS
        group = next((each for each in led if self._hours.get(each) != hour), None)
        if group is None:
            return 0, []
        end = AFTER_KEYS + pack(">I", max(0, hour - 1))
        found = chain.from_iterable(self._engine.scan(head + AFTER_KEYS, head + end) for head in self._heads(group))
        try:
            keys = [key for key, _ in islice(found, _REMOVED_TOGETHER)]
        except CorruptionError:
            # They are left to the next leader.
            keys = []
        if len(keys) < _REMOVED_TOGETHER:
            self._hours[group] = hour
        return group, keys


def _receipts(key: bytes, once: bytes, time_ms: int) -> list[bytes]:
    """Return where the receipt of an increment is written, and where else it may be."""
    digest = blake2b(pack("<I", len(key)) + key + once, digest_size=16).digest()
    head, hour = key[:ENGINE_HEAD_BYTES] + AFTER_KEYS, time_ms // _HOUR_MS
    # The last leader's clock may have been ahead of this one's.
    return [head + pack(">I", each) + digest for each in (hour, hour - 1, hour + 1)]


def _sum(number: bytes, by: bytes) -> bytes | ClientError:
    if not _INTEGER.fullmatch(number):
        return BadRequest("the key's value is no integer, so nothing can be added to it; delete it or use another key")
    total = int(number) + int(by)
    if not _LEAST <= total <= _MOST:
        return BadRequest(f"the sum {total} has no room in 64 bits")
    return b"%d" % total
