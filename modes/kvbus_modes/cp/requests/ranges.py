"""Ordered scans. Each page is one read of one partition, so it is a point-in-time view.

The request is a ``scan`` whose key is the start of the range. ``values`` holds the end of the range, and ``expected``
holds a direction mark followed by the key limit. The result starts with the engine key at which the next page
continues, which is empty after the last page. A key, a value and a TTL follow for each entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import cast

from kvbus.core.keyspace import ENGINE_HEAD_BYTES, partition_of_key, space_of_key
from kvbus.core.request import DEADLINE_SHARE, KeyRange, ScanRequest
from kvbus.core.tick import Effects
from kvbus.errors import ClientError
from kvbus.ports.engine import Engine
from kvbus.ports.engine_ranges import iterate
from kvbus_modes.cp.frames import Answer, Found, GroupRequest, NotLeader
from kvbus_modes.cp.raft.entries import read_record
from kvbus_modes.cp.requests.scans import (
    MAX_EXPIRED_KEYS,
    PAGE_BYTES,
    CompleteScan,
    ReadLocal,
    SendToLeader,
    remaining_ttl,
)

_FORWARDS, _BACKWARDS = b">", b"<"
DIRECTIONS = (_FORWARDS, _BACKWARDS)


class OrderedScans:
    """Executes the scans that have a ``range``. The arguments are those of ``Scans``."""

    def __init__(self, group_of: Sequence[int], ask: SendToLeader, read_own: ReadLocal, end: CompleteScan) -> None:
        self._group_of, self._ask, self._read_own, self._end = group_of, ask, read_own, end

    def start(self, scan: ScanRequest, bounds: KeyRange, now: float, out: Effects) -> None:
        """Read one page from the leader, or from the local replica if the scan may be stale."""
        low, high = bounds
        limit = (_BACKWARDS if scan.reverse else _FORWARDS) + b"%d" % scan.limit
        deadline_ms = max(1, int(scan.options.deadline_ms * DEADLINE_SHARE))
        group = self._group_of[partition_of_key(low)]
        request = GroupRequest("scan", space_of_key(low), group, [low], [high], [limit], deadline_ms)
        answers = self._read_own(request, now, out) if scan.options.stale else None
        if answers is None:
            self._ask(request, partial(self._reply, scan, now), now, out)
        else:
            self._reply(scan, now, answers, 0, now, out)

    def _reply(
        self,
        scan: ScanRequest,
        begun: float,
        answers: Sequence[Answer] | NotLeader,
        term: int,
        now: float,
        out: Effects,
    ) -> None:
        answer = answers[0]
        if isinstance(answer, ClientError):
            self._end(scan, answer, begun, now, out)
            return
        resume_at, *found = cast("Found", answer)[1]
        fields: dict[str, object] = {"keys": [key[ENGINE_HEAD_BYTES:] for key in found[::3]]}
        if scan.with_values:
            fields["values"] = [[value] for value in found[1::3]]
        if scan.with_ttl and any(found[2::3]):
            fields["ttls_ms"] = [[int.from_bytes(ttl, "little") or None] for ttl in found[2::3]]
        fields["cursor"] = resume_at[4:] or None
        scan.call.fields = fields
        self._end(scan, None, begun, now, out)


def read_range(engine: Engine, request: GroupRequest, wall_ms: int, expired: list[bytes]) -> Found:
    """Read one page from the local data, and add the expired keys in it to ``expired``.

    Raises:
        CorruptionError: The range is corrupt.
    """
    text = request.expected[0] or b""
    reverse, limit = text.startswith(_BACKWARDS), int(text[1:])
    found: list[bytes] = []
    size = 0
    for key, record in iterate(engine, request.keys[0], request.values[0] or b"", reverse=reverse):
        if len(found) == 3 * limit or size > PAGE_BYTES or len(expired) == MAX_EXPIRED_KEYS:
            # Resume directly after the last key of this page, and not at ``key``. Otherwise the next page would miss a
            # key that is later written between the two.
            last = [*found[-3:-2], *expired[-1:]]
            return 0, [min(last) if reverse else max(last) + b"\0", *found]
        _, values = read_record(record, wall_ms)
        if values:
            found += [key, values[0], remaining_ttl(record, wall_ms)]
            size += len(key) + len(values[0])
        else:
            expired.append(key)
    return 1, [b"", *found]
