"""Throttling of flushes, compactions and writers, so that none starves the others. This module performs no I/O.

The *depth* of level 0 is the number of its sorted runs that overlap.
"""

from __future__ import annotations

from collections.abc import Callable

from kvbus_storage.options import EngineOptions

_WAITING, _DEEP = 3, 4
"""The thresholds for slowing writers down.

Writers pause if more than ``_WAITING`` memtables are frozen, or if level 0 is deeper than ``_DEEP * level0_runs``.
"""
_REST_SECONDS, _LONGEST_REST_SECONDS = 0.0033, 0.1
_DOUBLINGS = 6
_MOSTLY_FULL, _LAST_REST_SECONDS = 0.7, 0.5
_RETRY_SECONDS = 1.0
"""The delay before the next job after a job found the disk full."""
_PUT_OFF_SECONDS = 30.0
"""The delay before the next compaction after a compaction found the disk full.

The delay is long because every attempt fills the disk again, which affects all other writers to that disk.
"""
_URGENT = 3
"""The level 0 depth, as a multiple of ``level0_runs``, at which compactions ignore their rate limit."""


class Throttle:
    """The write throttle and the compaction rate limiter.

    ``rest_seconds`` is the time that writers should pause after a commit. While ``is_gentle`` is true, the worker uses
    slower I/O patterns that avoid delaying the log's fsyncs.
    """

    def __init__(self, options: EngineOptions, clock: Callable[[], float]) -> None:
        self._options = options
        self._clock = clock
        self._rests_until = self._retry_at = self._put_off_until = 0.0
        self.rest_seconds = 0.0
        self.is_gentle = options.sync == "batch"

    def update(self, waiting: int, depth: int, share: float = 0.0) -> None:
        """Recompute the writers' pause from the number of ``waiting`` memtables and the ``depth`` of level 0.

        The pause roughly doubles with each additional memtable, and with each additional ``level0_runs`` runs.
        ``share`` is the used fraction of the memory budget for frozen memtables. The pause also grows as this fraction
        approaches 1, so that a few large writes cannot exhaust the budget.
        """
        is_behind = waiting > 1 or depth > self._options.level0_runs
        self.is_gentle = self._options.sync == "batch" and not is_behind
        self.rest_seconds = max(
            _pause_seconds(waiting - _WAITING),
            _pause_seconds(depth / self._options.level0_runs - _DEEP),
            _LAST_REST_SECONDS * (min(share, 1) - _MOSTLY_FULL) / (1 - _MOSTLY_FULL),
        )

    def charge_compaction(self, read_bytes: int) -> None:
        """Charge a new compaction's ``read_bytes`` against the rate limit."""
        self._rests_until = self._clock() + read_bytes / self._options.compaction_bytes_s

    def delay_jobs(self) -> None:
        """Delay the next job, because a job found the disk full."""
        self._retry_at = self._clock() + _RETRY_SECONDS

    def delay_compactions(self) -> None:
        """Delay the next compaction, because a compaction found the disk full."""
        self._put_off_until = self._clock() + _PUT_OFF_SECONDS

    def resume_compactions(self) -> None:
        """Allow the next compaction to start even though the last one found the disk full."""
        self._put_off_until = 0.0

    def may_work(self) -> bool:
        """Return whether the retry delay after a full disk has elapsed."""
        return self._clock() >= self._retry_at

    def may_compact(self, depth: int) -> bool:
        """Return whether a compaction may start.

        If a compaction found the disk full, the resulting delay must have elapsed. The rate limit must also allow a new
        compaction, but is ignored if level 0 is too deep.
        """
        now = self._clock()
        is_time = now >= self._rests_until or depth >= _URGENT * self._options.level0_runs
        return is_time and now >= self._put_off_until


def _pause_seconds(too_many: float) -> float:
    """Return the pause in seconds for a backlog that exceeds its threshold by ``too_many``.

    The pause is 0 if the backlog does not exceed the threshold.
    """
    return min(_REST_SECONDS * (2 ** min(max(too_many, 0), _DOUBLINGS) - 1), _LONGEST_REST_SECONDS)
