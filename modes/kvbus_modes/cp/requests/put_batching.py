"""Under load, clients' puts wait a moment for more: frames, entries and syncs cost the same for few as for many."""

from __future__ import annotations

from math import inf

from kvbus.core.request import Options, RequestColumns

_BUSY_PUTS = 32
"""With fewer under way nothing waits."""
_TIMES = 2.5
_LONGEST_SECONDS = 0.01


class Gathering:
    """Puts that have waited ``since`` then: until they far outnumber those under way, and ``due_at`` at the latest."""

    def __init__(self) -> None:
        self._columns: dict[tuple[str, Options], RequestColumns] = {}
        self._count = 0
        self.since = self.due_at = inf

    def add(self, columns: RequestColumns, now: float) -> None:
        """Take puts."""
        if not self._count:
            self.since, self.due_at = now, now + _LONGEST_SECONDS
        self._count += len(columns.keys)
        gathered = self._columns.setdefault((columns.keyspace, columns.options), columns)
        if gathered is not columns:
            gathered.extend(columns)

    def take(self, under_way: int, now: float) -> list[RequestColumns]:
        """Return all, if their turn has come beside so many that are ``under_way``."""
        if under_way >= _BUSY_PUTS and self._count < _TIMES * under_way and now < self.due_at:
            return []
        found, self._columns, self._count, self.due_at = list(self._columns.values()), {}, 0, inf
        return found
