"""Background removal of expired records. Each group's leader scans for them in small batches.

A new leader reads its whole group once. It divides the keys into *spans* and remembers the earliest expiry time in each
span. Afterwards it reads only the spans in which a record has expired.

A step reads more spans the more expired records it finds, so that the removal keeps up with the writes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from math import inf
from operator import add

from kvbus.core.keyspace import AFTER_KEYS, ENGINE_HEAD_BYTES
from kvbus.errors import CorruptionError
from kvbus.ports.engine import Engine
from kvbus.ports.engine_ranges import read_slice
from kvbus_modes.cp.raft.entries import expiry_of

_RECORDS = 200
"""The number of records in one read."""
_FEW_RECORDS, _RECORDS_PER_EXPIRED = 50, 16
"""A step reads again if it has scanned only a few records, plus ``_RECORDS_PER_EXPIRED`` for each expired one."""
_MAX_READS, _MAX_STEP_BYTES = 8, 4 << 20
"""The limits on one step, which bound the delay of requests."""
_URGENT_LAG_MS = 300_000
"""The lag above which each step reads up to its limits, even if it finds little."""
_MAX_SPANS = 1024
"""A group with more spans than this merges its smallest neighbouring spans, which bounds the memory."""
_VERIFY_MS = 500
"""A span with expired records is read again after this time, in case their removal was not committed."""


class _Spans:
    """The spans of one group in key order. A span ends at the start of the next span or at the end of its partition.

    Attributes:
        starts: The first engine key of each span.
        due_ms: The time (ms since 1970) at which each span must be read.
        sizes: The number of records in each span when it was last read. It is infinite before the first read.
    """

    def __init__(self, prefixes: Sequence[bytes]) -> None:
        self.starts = sorted(prefixes)
        self.due_ms = [0.0] * len(prefixes)
        self.sizes = [inf] * len(prefixes)

    def record_expiry(self, key: bytes, expires_at_ms: int) -> None:
        position, head = bisect_right(self.starts, key) - 1, key[:ENGINE_HEAD_BYTES]
        if position < 0 or not self.starts[position].startswith(head):
            # The keyspace was added after this node became the leader.
            self.insert(position + 1, head, expires_at_ms)
        elif expires_at_ms < self.due_ms[position]:
            self.due_ms[position] = expires_at_ms

    def lag_ms(self, wall_ms: int) -> float:
        """Return how long the earliest known expiry time is in the past. Spans that were never read have none."""
        return wall_ms - min(filter(None, self.due_ms), default=wall_ms)

    def end_of(self, position: int) -> bytes:
        # Stop at the end of the user keys. The records that deduplicate increments (receipts) sort after them, and must
        # outlive the TTL of their counters.
        return min([self.starts[position][:ENGINE_HEAD_BYTES] + AFTER_KEYS, *self.starts[position + 1 : position + 2]])

    def insert(self, position: int, start: bytes, due_ms: float) -> None:
        self.starts.insert(position, start)
        self.due_ms.insert(position, due_ms)
        self.sizes.insert(position, inf)

    def merge_smallest(self) -> None:
        """Merge the two neighbouring spans of one partition that have the fewest records."""
        starts, sums = self.starts, map(add, self.sizes, self.sizes[1:])
        size, position = min(
            ((size, position) for position, size in enumerate(sums) if len(starts[position + 1]) > ENGINE_HEAD_BYTES),
            default=(inf, 0),
        )
        if size < inf:
            self.due_ms[position : position + 2] = [min(self.due_ms[position : position + 2])]
            self.sizes[position : position + 2] = [size]
            del starts[position + 1]


class ExpiryCollector:
    """Scans for expired records.

    The callback ``prefixes`` returns the prefixes under which the engine stores a group's records. The callback
    ``on_corrupt`` receives the id of a group whose data is unreadable.

    Attributes:
        is_scanning: Whether the last poll left spans that are due.
    """

    def __init__(
        self, engine: Engine, prefixes: Callable[[int], Sequence[bytes]], on_corrupt: Callable[[int], object]
    ) -> None:
        self._engine, self._prefixes, self._on_corrupt = engine, prefixes, on_corrupt
        # The spans of each group that this node leads.
        self._spans: dict[int, _Spans] = {}
        self.is_scanning = False
        # The time since which spans have been due without a break.
        self._scanning_since_ms = 0

    def lag_ms(self, wall_ms: int) -> float:
        """Return how long the oldest expired record has waited for its removal."""
        if not self.is_scanning:
            return 0.0
        # A record that was written with an old expiry time has not waited that long.
        oldest = max((spans.lag_ms(wall_ms) for spans in self._spans.values()), default=0.0)
        return max(0.0, min(oldest, wall_ms - self._scanning_since_ms))

    def record_writes(self, group_id: int, keys: Sequence[bytes], records: Sequence[bytes]) -> None:
        """Record the expiry times of records that were stored in a group."""
        if (spans := self._spans.get(group_id)) is not None:
            for key, record in zip(keys, records, strict=True):
                if expiry := expiry_of(record):
                    spans.record_expiry(key, expiry)

    def poll(self, led_groups: Sequence[int], wall_ms: int) -> tuple[int, list[bytes]]:
        """Read the due spans of the group that has waited the longest, and return the group and the keys to remove.

        ``led_groups`` lists the groups that this node leads.
        """
        self._spans = {each: self._spans.get(each) or _Spans(self._prefixes(each)) for each in led_groups}
        due_ms, group_id = self._earliest()
        if not self.is_scanning:
            self._scanning_since_ms = wall_ms
        if due_ms > wall_ms:
            self.is_scanning = False
            return 0, []
        spans, expired_keys = self._spans[group_id], list[bytes]()
        is_urgent = min(wall_ms - self._scanning_since_ms, spans.lag_ms(wall_ms)) > _URGENT_LAG_MS
        scanned = size = 0
        for _ in range(_MAX_READS):
            records, expired = self._read(group_id, spans.due_ms.index(due_ms), wall_ms)
            expired_keys += expired
            scanned += len(records)
            size += sum(len(record) for _, record in records)
            due_ms = min(spans.due_ms)
            is_worthwhile = is_urgent or scanned < _FEW_RECORDS + _RECORDS_PER_EXPIRED * len(expired_keys)
            if due_ms > wall_ms or size >= _MAX_STEP_BYTES or not is_worthwhile:
                break
        self.is_scanning = self._earliest()[0] <= wall_ms
        return group_id, expired_keys

    def _earliest(self) -> tuple[float, int]:
        return min(
            ((min(spans.due_ms, default=inf), group_id) for group_id, spans in self._spans.items()), default=(inf, 0)
        )

    def _read(self, group_id: int, position: int, wall_ms: int) -> tuple[list[tuple[bytes, bytes]], list[bytes]]:
        """Read the start of a span, and return its records and expired keys. The rest becomes a span of its own."""
        spans = self._spans[group_id]
        try:
            records, has_more = read_slice(self._engine, spans.starts[position], spans.end_of(position), _RECORDS)
        except CorruptionError:
            # Skip this span. A corrupt leader transfers its leadership, and the next leader removes the expired
            # records.
            self._on_corrupt(group_id)
            records, has_more = [], False
        expired_keys, due_ms = list[bytes](), inf
        for key, record in records:
            expiry = expiry_of(record)
            if not record or 0 < expiry <= wall_ms:
                # An empty record remains when a power cut interrupts a delete.
                expired_keys.append(key)
                expiry = wall_ms + _VERIFY_MS
            if expiry:
                due_ms = min(due_ms, expiry)
        if has_more:
            spans.insert(position + 1, records[-1][0] + b"\0", spans.due_ms[position])
        spans.due_ms[position], spans.sizes[position] = due_ms, len(records)
        if len(spans.starts) > _MAX_SPANS:
            spans.merge_smallest()
        return records, expired_keys
