"""The test of whether a tombstone may still hide a record, which needs only the filters of the older tables.

A compaction drops its tombstones only if no older table overlaps it. A table that a small keyspace shares with large
ones seldom gets there, so the tombstones of a queue would fill that keyspace's quota.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from kvbus_storage.lsm.levels import Run
from kvbus_storage.table.bloom import Filter, hash_key
from kvbus_storage.table.table import CorruptTable

_MAX_TABLES = 64
"""The filters are sent to the worker. Ordinary compactions keep up with a key range that has more tables."""


@dataclass(frozen=True, slots=True)
class OlderKeys:
    """The first key, the last key and the filter of each older table that overlaps the half-open ``key_range``."""

    key_range: tuple[bytes, bytes]
    tables: Sequence[tuple[bytes, bytes, Filter]]

    @classmethod
    def of(cls, runs: Sequence[Run], key_range: tuple[bytes, bytes]) -> OlderKeys | None:
        """Return the keys of ``runs``, or None if they have too many tables or one without a filter."""
        tables = [table for run in runs for table in run.overlapping(*key_range)]
        if len(tables) > _MAX_TABLES or any(isinstance(table, CorruptTable) for table in tables):
            return None
        return cls(key_range, [(table.first_key, table.last_key, table.filter) for table in tables])

    def lacks(self, key: bytes) -> bool:
        """Return whether ``key`` is in the range and certainly in none of the tables."""
        if not self.key_range[0] <= key < self.key_range[1]:
            return False
        hashed = hash_key(key)
        return not any(first <= key <= last and hashed in each.bloom for first, last, each in self.tables)
