"""Scans, which read the partitions in ring order. The leader reads each partition, unless the scan may be stale."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from struct import error as struct_error
from struct import pack, unpack_from
from typing import NamedTuple, cast

from kvbus.core.keyspace import ENGINE_HEAD_BYTES, Keyspace
from kvbus.core.request import ScanRequest
from kvbus.core.tick import Effects
from kvbus.errors import BadRequest, ClientError
from kvbus_modes.cp.frames import Answer, Found, GroupRequest, NotLeader

_PAGE_SHARE = 0.5
"""The fraction of a request's deadline after which the page is returned with the keys found so far."""
_PAGE_BYTES = 1 << 20
_MAX_LOCAL_PARTITIONS = 64
"""The maximum number of partitions read locally for one page. The node serves no other requests meanwhile."""

SendToLeader = Callable[
    [GroupRequest, Callable[[Sequence[Answer] | NotLeader, int, float, Effects], None], float, Effects], None
]
ReadLocal = Callable[[GroupRequest, float, Effects], Sequence[Answer] | None]
CompleteScan = Callable[[ScanRequest, ClientError | None, float, float, Effects], None]


class Page(NamedTuple):
    """The results that a scan has collected so far."""

    request: ScanRequest
    keyspace: Keyspace
    begun: float
    keys: list[bytes]
    values: list[list[bytes]]
    ttls_ms: list[list[int | None]]


class ScanPosition(NamedTuple):
    """The position at which a scan continues: a partition, and the successor of the last key returned."""

    partition: int
    after: bytes


class Scans:
    """Executes scans page by page.

    Args:
        group_of: The Raft group of each partition.
        ask: Sends a read to a partition's leader.
        read_own: Serves a read from the local replica, or returns None if it cannot.
        end: Replies to the client.
    """

    def __init__(self, group_of: Sequence[int], ask: SendToLeader, read_own: ReadLocal, end: CompleteScan) -> None:
        self._partitions, self._group_of = len(group_of), group_of
        self._ask = ask
        self._read_own = read_own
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
        self._resume(Page(request, keyspace, now, [], [], []), ScanPosition(partition, cursor[2:]), now, out)

    def _resume(self, page: Page, place: ScanPosition, now: float, out: Effects) -> None:
        """Read from ``place`` until the page is complete or a request to a leader is needed."""
        for _ in range(_MAX_LOCAL_PARTITIONS):
            group_request = self._build_request(page, place, now)
            answers = self._read_own(group_request, now, out) if page.request.options.stale else None
            if answers is None:
                self._ask(group_request, partial(self._handle_response, page, place), now, out)
                return
            place = self._add(page, place, cast("Found", answers[0]))
            if self._is_complete(page, place, now):
                break
        self._finish(page, place, now, out)

    def _build_request(self, page: Page, place: ScanPosition, now: float) -> GroupRequest:
        request = page.request
        start = page.keyspace.engine_head(place.partition) + place.after
        limit = b"%d" % (request.limit - len(page.keys))
        left_ms = int(request.options.deadline_ms * 0.9 - (now - page.begun) * 1000)
        group = self._group_of[place.partition]
        return GroupRequest("scan", page.keyspace.space, group, [start], [request.prefix], [limit], max(1, left_ms))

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
        is_whole, found = answer
        page.keys.extend(key[ENGINE_HEAD_BYTES:] for key in found[::3])
        page.values.extend([value] for value in found[1::3])
        page.ttls_ms.extend([int.from_bytes(ttl, "little") if ttl else None] for ttl in found[2::3])
        if is_whole:
            return ScanPosition(page.request.next_partition(place.partition + 1), b"")
        return ScanPosition(place.partition, page.keys[-1] + b"\0" if found else b"")

    def _is_complete(self, page: Page, place: ScanPosition, now: float) -> bool:
        is_late = now - page.begun > page.request.options.deadline_ms / 1000 * _PAGE_SHARE
        size = sum(len(value[0]) for value in page.values)
        is_full = len(page.keys) >= page.request.limit or size > _PAGE_BYTES
        return place.partition >= self._partitions or is_late or is_full

    def _finish(self, page: Page, place: ScanPosition, now: float, out: Effects) -> None:
        fields: dict[str, object] = {**page.request.beside, "keys": page.keys}
        if page.request.with_values:
            fields["values"] = page.values
        if page.request.with_ttl and any(ttl != [None] for ttl in page.ttls_ms):
            fields["ttls_ms"] = page.ttls_ms
        fields["cursor"] = None if place.partition >= self._partitions else pack(">H", place.partition) + place.after
        page.request.call.fields = fields
        self._end(page.request, None, page.begun, now, out)
