"""The due jobs that a worker cannot take for now: a restore has fenced them, or they do not fit the worker's type.

Such jobs stay at the head of the queue. A worker that read them again for each poll would keep the jobs behind them
waiting, so its polls start at the place in the index at which they end. It must still return to them, because nothing
announces the end of a restore, and because a slow commit or a restore can add a job before that place. A *review*
therefore reads them again, a few pages at a time, so that no claim waits for a whole backlog.
"""

from logging import getLogger
from math import inf
from typing import Any

from kvbus.client.failures import InvalidValue
from kvbus.client.jobs.records import Row, id_in
from kvbus.client.values.json_codec import JsonCodec
from kvbus.core.backup.selection import KeySelection
from kvbus.errors import ClientError

_DEPLOYMENT_MS = 3_600_000
"""For this long, a due job that does not fit the type is left to the workers of another version."""
_WARNING_INTERVAL_MS = 60_000
_REST_SECONDS = 1.0
"""The pause after a review, and after a refusal by a fence."""
_SECONDS_PER_SECOND_OF_REVIEW = 10
"""Reviews take a tenth of a worker's time."""
_MAX_CREDIT_SECONDS = 1.0
"""A review makes up for at most this much time without a poll, which bounds the delay of one claim."""
_log = getLogger("kvbus.client")


class SkippedJobs:
    """The skipped jobs of one queue object.

    Attributes:
        cursor: The position in the queue's index at which the skipped jobs end, or None for its start.
        last_due_ms: The due time of the last job before ``cursor``.
        review_cursor: The position at which the review continues, or None for the start of the index.
    """

    def __init__(self, prefix: str, codec: JsonCodec[Any]) -> None:
        self._prefix, self._codec = prefix, codec
        self.cursor: bytes | None = None
        self.review_cursor: bytes | None = None
        self.last_due_ms = 0
        self._selections: list[KeySelection] = []
        self._keys: dict[bytes, None] = {}
        self._review_at = self._warn_at_ms = -inf
        self._is_reviewing = self._has_met_any = False

    def includes(self, row: Row, time_ms: int) -> bool:
        """Return whether the worker must leave a due job at the cluster time ``time_ms``."""
        if row.key in self._keys or any(each.selects(row.key) for each in self._selections):
            return True
        if time_ms - (row.record.due_ms or 0) >= _DEPLOYMENT_MS:
            return False
        try:
            self._codec.decode(row.key, row.record.payload)
        except InvalidValue:
            if time_ms >= self._warn_at_ms:
                self._warn_at_ms = time_ms + _WARNING_INTERVAL_MS
                _log.warning(
                    "jobs of %r, such as %s, do not fit this worker's type, and are left to other workers for an hour",
                    self._prefix,
                    id_in(row.key),
                )
            return True
        return False

    def add_fenced(self, key: bytes, refusal: ClientError, now: float) -> None:
        """Skip the job ``key``, and all others that the refusal shows to be fenced."""
        match refusal.details:
            case {"prefix": str(prefix), "tag": str(tag)}:
                self._selections.append(KeySelection(bytes.fromhex(prefix), bytes.fromhex(tag)))
            case _:
                self._keys[key] = None
        self._review_at = max(self._review_at, now + _REST_SECONDS)

    def pass_page(self, cursor: bytes, last_due_ms: int, now: float) -> None:
        """Start the later polls behind a page of skipped jobs."""
        if self.cursor is None:
            self._review_at = now + _REST_SECONDS
        self.cursor, self.last_due_ms, self._has_met_any = cursor, last_due_ms, True

    def start_review_step(self, now: float) -> bool:
        """Return whether to review a page now. Each review forgets the fences first, because they may have ended."""
        if now < self._review_at:
            return False
        if not self._is_reviewing:
            self._selections, self._keys, self._has_met_any = [], {}, False
            self._is_reviewing = self.cursor is not None
        return self._is_reviewing

    def pass_reviewed_page(self, cursor: bytes | None, has_skipped: bool, started_at: float, now: float) -> None:
        """Continue the review behind a page that had no job to claim. ``cursor`` is None after the last one."""
        self._review_at = max(self._review_at, started_at - _MAX_CREDIT_SECONDS)
        self._review_at += (now - started_at) * _SECONDS_PER_SECOND_OF_REVIEW
        self._has_met_any |= has_skipped
        self.review_cursor = cursor
        if cursor is None:
            self._is_reviewing, self._review_at = False, max(self._review_at, now + _REST_SECONDS)
            if not self._has_met_any:
                self.cursor = None
