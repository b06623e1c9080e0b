"""Scans, which read the partitions in ring order.

At the start of a page, this node confirms that it may read its own replicas linearizably (see :mod:`.local_reads`). The
confirmation takes one round trip for all Raft groups. This node then reads those groups itself. A group that has no
replica here is read by its leader, with one request for all of the group's partitions. A stale scan reads the local
replicas without a confirmation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from struct import error as struct_error
from struct import pack, unpack_from
from typing import NamedTuple, cast

from kvbus.core.keyspace import ENGINE_HEAD_BYTES, Keyspace, partition_of_key
from kvbus.core.request import ScanRequest
from kvbus.core.tick import Effects
from kvbus.errors import BadRequest, ClientError
from kvbus_modes.cp.frames import MAX_SCAN_PARTITIONS, Answer, Found, GroupRequest, NotLeader
from kvbus_modes.cp.raft.entries import expiry_of
from kvbus_modes.cp.requests.local_reads import OnConfirmed, ReadIndex

_PAGE_SHARE = 0.5
"""The fraction of a request's deadline after which the page is returned with the keys found so far."""
PAGE_BYTES = 1 << 20
"""A page ends once its size exceeds this limit."""
MAX_EXPIRED_KEYS = 4096
"""A page ends after this many expired records, which take time to read and produce no results."""
RESUMABLE = b"+"
"""This prefix of a key limit says that the sender accepts a response that stops early. Older releases ignore it."""

SendToLeader = Callable[
    [GroupRequest, Callable[[Sequence[Answer] | NotLeader, int, float, Effects], None], float, Effects], None
]
ReadLocal = Callable[[GroupRequest, float, Effects], Sequence[Answer] | None]
Confirm = Callable[[Iterable[int], int, OnConfirmed, float, Effects], list[int]]
ReadConfirmed = Callable[[GroupRequest, ReadIndex, float], Sequence[Answer] | None]
CompleteScan = Callable[[ScanRequest, ClientError | None, float, float, Effects], None]


class ScanPosition(NamedTuple):
    """The position at which a scan continues: a partition, and the successor of the last key returned."""

    partition: int
    after: bytes


@dataclass(slots=True)
class Page:
    """The results that a scan has collected so far.

    Attributes:
        unconfirmed: The groups whose confirmation is in flight.
        indexes: The outcome of each finished confirmation.
        paused_at: The position at which the page waits for a confirmation, or None if it is not waiting for one.
        has_stopped_early: Whether a read has reached ``MAX_EXPIRED_KEYS``.
    """

    request: ScanRequest
    keyspace: Keyspace
    begun: float
    keys: list[bytes] = field(default_factory=list[bytes])
    values: list[list[bytes]] = field(default_factory=list[list[bytes]])
    ttls_ms: list[list[int | None]] = field(default_factory=list[list[int | None]])
    unconfirmed: set[int] = field(default_factory=set[int])
    indexes: dict[int, ReadIndex | None] = field(default_factory=dict[int, ReadIndex | None])
    paused_at: ScanPosition | None = None
    has_stopped_early: bool = False


class Scans:
    """Executes scans page by page.

    Args:
        group_of: The Raft group of each partition.
        ask: Sends a read to a partition's leader.
        read_own: Serves a stale read from the local replica, or returns None if it cannot.
        confirm: Starts confirming a local read of some groups, and returns those that it will report.
        read_confirmed: Serves a confirmed read from the local replica, or returns None if it cannot.
        end: Replies to the client.
    """

    def __init__(
        self,
        group_of: Sequence[int],
        ask: SendToLeader,
        read_own: ReadLocal,
        confirm: Confirm,
        read_confirmed: ReadConfirmed,
        end: CompleteScan,
    ) -> None:
        self._partitions, self._group_of = len(group_of), group_of
        self._ask = ask
        self._read_own = read_own
        self._confirm, self._read_confirmed = confirm, read_confirmed
        self._end = end

    def start(self, request: ScanRequest, keyspace: Keyspace, now: float, out: Effects) -> None:
        """Start a page after the request's cursor.

        Raises:
            BadRequest: The cursor is malformed or does not belong to this cluster.
        """
        cursor = request.cursor if request.cursor is not None else pack(">H", request.next_partition(0))
        try:
            (partition,) = unpack_from(">H", cursor)
        except struct_error as error:
            raise BadRequest("cursor must be the bytes of an earlier reply") from error
        if partition >= self._partitions:
            raise BadRequest("cursor does not belong to this cluster")
        page = Page(request, keyspace, now)
        if not request.options.stale:
            partitions = range(partition, self._partitions) if request.partitions is None else request.partitions
            groups = dict.fromkeys(self._group_of[each] for each in partitions if partition <= each < self._partitions)
            # Wait only for part of the deadline. If the confirmation fails, the leaders need time to serve the reads.
            wait_ms = int(request.options.deadline_ms * _PAGE_SHARE)
            page.unconfirmed.update(self._confirm(groups, wait_ms, partial(self._handle_confirmation, page), now, out))
        self._resume(page, ScanPosition(partition, cursor[2:]), now, out)

    def _handle_confirmation(self, page: Page, indexes: dict[int, ReadIndex | None], now: float, out: Effects) -> None:
        page.indexes.update(indexes)
        page.unconfirmed.difference_update(indexes)
        place, page.paused_at = page.paused_at, None
        if place is not None:
            self._resume(page, place, now, out)

    def _resume(self, page: Page, place: ScanPosition, now: float, out: Effects) -> None:
        """Read from ``place`` until the page is complete, or it must wait for a confirmation or for a leader."""
        budget = MAX_SCAN_PARTITIONS
        while budget > 0:
            if self._group_of[place.partition] in page.unconfirmed:
                page.paused_at = place
                return
            count = self._run_length(page.request, place.partition, budget)
            group_request = self._build_request(page, place, count, now)
            answers = self._read_locally(page, group_request, now, out)
            if answers is None:
                self._ask(group_request, partial(self._handle_response, page, place), now, out)
                return
            place, budget = self._add(page, place, cast("Found", answers[0])), budget - count
            if self._is_complete(page, place, now):
                break
        self._finish(page, place, now, out)

    def _read_locally(self, page: Page, request: GroupRequest, now: float, out: Effects) -> Sequence[Answer] | None:
        if page.request.options.stale:
            return self._read_own(request, now, out)
        index = page.indexes.get(request.group)
        return None if index is None else self._read_confirmed(request, index, now)

    def _run_length(self, request: ScanRequest, first: int, most: int) -> int:
        """Return how many consecutive partitions, starting at ``first``, are in the scan and in the same Raft group."""
        end, limit, group = first + 1, min(first + most, self._partitions), self._group_of[first]
        while end < limit and self._group_of[end] == group and request.next_partition(end) == end:
            end += 1
        return end - first

    def _build_request(self, page: Page, place: ScanPosition, partitions: int, now: float) -> GroupRequest:
        request = page.request
        start = page.keyspace.engine_head(place.partition) + place.after
        limit = RESUMABLE + b"%d" % (request.limit - len(page.keys))
        left_ms = max(1, int(request.options.deadline_ms * 0.9 - (now - page.begun) * 1000))
        space, group = page.keyspace.space, self._group_of[place.partition]
        scan = GroupRequest("scan", space, group, [start], [request.prefix], [limit], left_ms)
        return scan.with_scan_partitions(partitions)

    def _handle_response(
        self,
        page: Page,
        place: ScanPosition,
        answers: Sequence[Answer] | NotLeader,
        term: int,
        now: float,
        out: Effects,
    ) -> None:
        answer = answers[0]
        if isinstance(answer, ClientError):
            self._end(page.request, answer, page.begun, now, out)
            return
        place = self._add(page, place, cast("Found", answer))
        if self._is_complete(page, place, now):
            self._finish(page, place, now, out)
        else:
            self._resume(page, place, now, out)

    def _add(self, page: Page, place: ScanPosition, answer: Found) -> ScanPosition:
        """Add results to the page, and return the position at which to continue."""
        exhausted, found = answer
        resume_at = found[-1] if len(found) % 3 else None
        if resume_at is not None:
            found, page.has_stopped_early = found[:-1], True
        page.keys.extend(key[ENGINE_HEAD_BYTES:] for key in found[::3])
        page.values.extend([value] for value in found[1::3])
        page.ttls_ms.extend([int.from_bytes(ttl, "little") if ttl else None] for ttl in found[2::3])
        partition = place.partition + exhausted
        if resume_at is not None:
            return ScanPosition(partition, resume_at[ENGINE_HEAD_BYTES:])
        if found and partition_of_key(found[-3]) == partition:
            return ScanPosition(partition, page.keys[-1] + b"\0")
        return ScanPosition(page.request.next_partition(partition), b"")

    def _is_complete(self, page: Page, place: ScanPosition, now: float) -> bool:
        is_late = now - page.begun > page.request.options.deadline_ms / 1000 * _PAGE_SHARE
        size = sum(len(value[0]) for value in page.values)
        is_full = len(page.keys) >= page.request.limit or size > PAGE_BYTES
        return place.partition >= self._partitions or is_late or is_full or page.has_stopped_early

    def _finish(self, page: Page, place: ScanPosition, now: float, out: Effects) -> None:
        fields: dict[str, object] = {**page.request.beside, "keys": page.keys}
        if page.request.with_values:
            fields["values"] = page.values
        if page.request.with_ttl and any(ttl != [None] for ttl in page.ttls_ms):
            fields["ttls_ms"] = page.ttls_ms
        fields["cursor"] = None if place.partition >= self._partitions else pack(">H", place.partition) + place.after
        page.request.call.fields = fields
        self._end(page.request, None, page.begun, now, out)


def remaining_ttl(record: bytes, wall_ms: int) -> bytes:
    """Encode a record's remaining TTL in ms as a u64. The result is empty if the value never expires."""
    expiry = expiry_of(record)
    return pack("<Q", expiry - wall_ms) if expiry else b""
