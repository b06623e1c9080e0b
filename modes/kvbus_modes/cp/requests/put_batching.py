"""Batching of puts under load. A frame, a log entry and an fsync cost about the same for few puts as for many."""

from math import inf

from kvbus.core.request import Options, RequestColumns

_BUSY_PUTS = 32
"""Puts are not delayed while fewer than this many are in flight."""
_BATCH_RATIO = 2.5
_MAX_DELAY_SECONDS = 0.01


class PutBatcher:
    """Holds new puts back under load, so that they can be sent as one batch.

    The batch is released when it is ``_BATCH_RATIO`` times as large as the number of puts in flight, or after at most
    ``_MAX_DELAY_SECONDS``. ``count`` is the number of puts in the batch, ``oldest_at`` is the arrival time of the
    oldest one, and ``due_at`` is the latest time at which the batch is released.
    """

    def __init__(self) -> None:
        self._columns: dict[tuple[str, Options], RequestColumns] = {}
        self.count = 0
        self.oldest_at = self.due_at = inf

    def add(self, columns: RequestColumns, now: float) -> None:
        if not self.count:
            self.oldest_at, self.due_at = now, now + _MAX_DELAY_SECONDS
        self.count += len(columns.keys)
        batch = self._columns.setdefault((columns.keyspace, columns.options), columns)
        if batch is not columns:
            batch.extend(columns)

    def pop_due(self, in_flight: int, now: float) -> list[RequestColumns]:
        """Return all batched puts if they are due. ``in_flight`` is the number of puts in flight."""
        if in_flight >= _BUSY_PUTS and self.count < _BATCH_RATIO * in_flight and now < self.due_at:
            return []
        batches, self._columns, self.count, self.due_at = list(self._columns.values()), {}, 0, inf
        return batches
