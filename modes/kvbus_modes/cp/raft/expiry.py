"""Background removal of expired records. Each group's leader scans for them in small batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from math import inf

from kvbus.core.engine_ranges import iterate
from kvbus.core.keyspace import AFTER_KEYS, ENGINE_HEAD_BYTES
from kvbus.errors import CorruptionError
from kvbus.ports.engine import Engine
from kvbus_modes.cp.raft.entries import expiry_of

_RECORDS = 200
"""The number of records scanned in one step."""


class Expiry:
    """Scans for expired records.

    The callback ``heads`` returns the prefixes under which the engine stores a group's records. The callback
    ``on_corrupt`` receives the number of a group whose data is unreadable.
    """

    def __init__(
        self, engine: Engine, heads: Callable[[int], Sequence[bytes]], on_corrupt: Callable[[int], object]
    ) -> None:
        self._engine, self._heads, self._on_corrupt = engine, heads, on_corrupt
        # The next expiry time (ms since 1970) in each group that this node leads. Unscanned groups are absent.
        self._next: dict[int, float] = {}
        # The group being scanned, and the key at which the scan continues in each remaining range.
        self._group = 0
        self._starts: list[bytes] = []

    @property
    def is_scanning(self) -> bool:
        """Whether a scan is in progress."""
        return bool(self._starts)

    def record_expiry(self, group: int, expires_at_ms: float) -> None:
        """Record that a group contains a record with this expiry time."""
        if group in self._next:
            self._next[group] = min(self._next[group], expires_at_ms)

    def poll(self, led: Sequence[int], wall_ms: int) -> tuple[int, list[bytes]]:
        """Continue scanning for expired records, and return a group and the keys to remove from it.

        ``led`` lists the groups that this node leads. Only those that may have expired records are scanned.
        """
        self._next = {each: self._next[each] for each in led if each in self._next}
        if not self._starts or self._group not in self._next:
            due = next((each for each in led if self._next.get(each, 0) <= wall_ms), None)
            if due is None:
                self._starts = []
                return 0, []
            self._group, self._starts, self._next[due] = due, list(self._heads(due)), inf
        group, found = self._group, list[bytes]()
        if not self._starts:
            # All CP keyspaces have been dropped.
            return group, found
        start = self._starts[0]
        head = start[:ENGINE_HEAD_BYTES]
        try:
            # Stop at the end of the user keys. The records that deduplicate increments (receipts) sort after them, and
            # must outlive the TTL of their counters.
            records = list(islice(iterate(self._engine, start, head + AFTER_KEYS), _RECORDS))
        except CorruptionError:
            # Skip this range. A corrupt leader transfers its leadership, and the next leader removes the expired
            # records.
            self._on_corrupt(group)
            records = []
        for key, record in records:
            if not record:
                # An empty record remains when a power cut interrupts a delete.
                found.append(key)
            elif expiry := expiry_of(record):
                # Record the expiry time even if it has passed, so that another scan verifies that the record was
                # removed.
                self.record_expiry(group, expiry)
                if expiry <= wall_ms:
                    found.append(key)
        if len(records) == _RECORDS:
            self._starts[0] = records[-1][0] + b"\0"
        else:
            del self._starts[0]
        return group, found
