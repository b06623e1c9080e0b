"""Throttling of flushes, compactions and writers, so that none starves the others. This module performs no I/O.

The *depth* of level 0 is the number of its sorted runs that overlap. A rate is expressed as a *pause*, which is the
time for each 64 KiB of writes.
"""

from collections.abc import Callable
from enum import StrEnum
from typing import NamedTuple

from kvbus_storage.options import EngineOptions

_SLOWDOWN_MEMTABLES, SLOWDOWN_DEPTH_FACTOR = 3, 4
"""The thresholds for slowing writers down.

Writers pause if more than ``_SLOWDOWN_MEMTABLES`` memtables are frozen, or if level 0 is deeper than
``SLOWDOWN_DEPTH_FACTOR * level0_runs``.
"""
_BASE_PAUSE_SECONDS, _MAX_PAUSE_SECONDS = 0.0033, 0.1
_MAX_DOUBLINGS = 6
_SLOWDOWN_MEMORY_FRACTION, _FULL_MEMORY_PAUSE_SECONDS = 0.7, 0.5
_SPACE_PAUSE_BYTES = 128 << 10
"""The room at which the pause would be a second. Writers then need about two seconds to use any remaining room."""
_RETRY_SECONDS = 1.0
"""The delay before the next job after a job found the disk full."""
_COMPACTION_RETRY_SECONDS = 30.0
"""The delay before the next compaction after a compaction found the disk full.

The delay is long because every attempt fills the disk again, which affects all other writers to that disk.
"""
_URGENT_DEPTH_FACTOR = 3
"""The level 0 depth, as a multiple of ``level0_runs``, at which compactions become urgent.

They then ignore their rate limit and take turns with flushes, because every lookup pays for each run.
"""
_STOP_DEPTH_FACTOR = 8
"""The level 0 depth, as a multiple of ``level0_runs``, at which flushes wait for compactions.

Taking turns is not always enough, because a flush deepens every guard interval and a compaction relieves only one.
"""


class Reason(StrEnum):
    """The backlog or shortage that limits the rate of writes."""

    MEMTABLES = "memtables"
    LEVEL0 = "level0"
    MEMORY = "memory"
    DISK_SPACE = "disk_space"


class WriteLimit(NamedTuple):
    """The value of ``Engine.rest_seconds``, and its reason unless the rate is unlimited."""

    rest_seconds: float = 0.0
    reason: Reason | None = None


class Throttle:
    """The write throttle and the compaction rate limiter.

    ``backlog_limit`` is the :meth:`write_limit` on a disk with room. While ``is_low_impact`` is true, the worker
    uses slower I/O patterns that avoid delaying the log's fsyncs. While ``is_far_behind`` is true, the worker does not
    yield the CPU or recycle log segments, because its speed then limits the writers.
    """

    def __init__(self, options: EngineOptions, clock: Callable[[], float]) -> None:
        self._options = options
        self._clock = clock
        self._rate_limited_until = self._retry_at = self._compaction_retry_at = 0.0
        # The input size of the last compaction, and the size of the tables that have been flushed since it started.
        self._compaction_bytes = self._flushed_bytes = 0
        self._backlog = 0, 0, 0.0
        self.backlog_limit = WriteLimit()
        self.is_low_impact = options.sync == "batch"
        self.is_far_behind = False

    def update(self, frozen: int, depth: int, memory_fraction: float = 0.0) -> None:
        """Record the number of ``frozen`` memtables and the ``depth`` of level 0.

        A waiting batch of a sorted load counts as a frozen memtable. ``memory_fraction`` is the used fraction of the
        memory budget for frozen memtables.
        """
        is_behind = frozen > 1 or depth > self._options.level0_runs
        self.is_low_impact = self._options.sync == "batch" and not is_behind
        self._backlog = frozen, depth, memory_fraction
        self.backlog_limit = self.write_limit(room_bytes=None)
        self.is_far_behind = self.backlog_limit.rest_seconds > 0 or self.is_compaction_starved(depth)

    def write_limit(self, room_bytes: int | None) -> WriteLimit:
        """Return the rate of writes and its reason.

        The pause roughly doubles with each additional memtable, and with each additional ``level0_runs`` runs. It also
        grows as the memory budget fills, so that a few large writes cannot exhaust the budget. If ``room_bytes`` is
        given, the pause gives compactions the time to free disk space before that room is used up.
        """
        frozen, depth, memory_fraction = self._backlog
        excess_memory = min(memory_fraction, 1) - _SLOWDOWN_MEMORY_FRACTION
        seconds, reason = max(
            (_pause_seconds(frozen - _SLOWDOWN_MEMTABLES), Reason.MEMTABLES),
            (_pause_seconds(depth / self._options.level0_runs - SLOWDOWN_DEPTH_FACTOR), Reason.LEVEL0),
            (_FULL_MEMORY_PAUSE_SECONDS * excess_memory / (1 - _SLOWDOWN_MEMORY_FRACTION), Reason.MEMORY),
            (min(_SPACE_PAUSE_BYTES / room_bytes, _MAX_PAUSE_SECONDS) if room_bytes else 0.0, Reason.DISK_SPACE),
        )
        return WriteLimit(seconds, reason if seconds else None)

    def charge_compaction(self, read_bytes: int) -> None:
        """Charge a new compaction's ``read_bytes`` against the rate limit."""
        self._rate_limited_until = self._clock() + read_bytes / self._options.compaction_bytes_s
        self._compaction_bytes, self._flushed_bytes = read_bytes, 0

    def record_flush(self, size_bytes: int) -> None:
        """Resume compactions once flushes have found as much space as the last compaction could have needed."""
        self._flushed_bytes += size_bytes
        if self._flushed_bytes >= self._compaction_bytes:
            self.resume_compactions()

    def is_compaction_starved(self, depth: int) -> bool:
        """Return whether level 0 is so deep that compactions must take turns with flushes."""
        return depth >= _URGENT_DEPTH_FACTOR * self._options.level0_runs

    def holds_back_flushes(self, depth: int) -> bool:
        """Return whether level 0 is so deep that flushes should wait."""
        return depth >= _STOP_DEPTH_FACTOR * self._options.level0_runs

    def delay_jobs(self) -> None:
        """Delay the next job, because a job found the disk full."""
        self._retry_at = self._clock() + _RETRY_SECONDS

    def delay_compactions(self) -> None:
        """Delay the next compaction, because a compaction found the disk full."""
        self._compaction_retry_at = self._clock() + _COMPACTION_RETRY_SECONDS

    def resume_compactions(self) -> None:
        """Allow the next compaction to start even though the last one found the disk full."""
        self._compaction_retry_at = 0.0

    def may_start_job(self) -> bool:
        """Return whether the retry delay after a full disk has elapsed."""
        return self._clock() >= self._retry_at

    def may_compact(self, depth: int) -> bool:
        """Return whether a compaction may start.

        If a compaction found the disk full, the resulting delay must have elapsed. The rate limit must also allow a new
        compaction, but is ignored if level 0 is too deep.
        """
        now = self._clock()
        is_allowed = now >= self._rate_limited_until or self.is_compaction_starved(depth)
        return is_allowed and now >= self._compaction_retry_at


def _pause_seconds(excess: float) -> float:
    """Return the pause in seconds for a backlog that exceeds its threshold by ``excess``.

    The pause is 0 if the backlog does not exceed the threshold.
    """
    return min(_BASE_PAUSE_SECONDS * (2 ** min(max(excess, 0), _MAX_DOUBLINGS) - 1), _MAX_PAUSE_SECONDS)
