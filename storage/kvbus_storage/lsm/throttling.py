"""How fast flushes, compactions and writers go, so that none of them starves the others. Pure."""

from __future__ import annotations

from collections.abc import Callable

from kvbus_storage.options import EngineOptions

_WAITING, _DEEP = 3, 4
"""Memtables that may wait, and times ``level0_runs`` that level 0 may be deep, before writers rest."""
_REST_SECONDS, _LONGEST_REST_SECONDS = 0.0033, 0.1
_DOUBLINGS = 6
_MOSTLY_FULL, _LAST_REST_SECONDS = 0.7, 0.5
_RETRY_SECONDS = 1.0
"""Seconds before the next job after one that found the disk full."""
_PUT_OFF_SECONDS = 30.0
"""Seconds before the next compaction after one that found it full: each try fills it anew, for all who write there."""
_URGENT = 3
"""Times ``level0_runs`` at which compactions take no rest."""


class Pace:
    """``rest_seconds`` is how long writers are to rest after a commit.

    ``is_gentle`` says that the worker keeps out of the way of the log's syncs, which takes it longer.
    """

    def __init__(self, options: EngineOptions, clock: Callable[[], float]) -> None:
        self._options = options
        self._clock = clock
        self._rests_until = self._retry_at = self._put_off_until = 0.0
        self.rest_seconds = 0.0
        self.is_gentle = options.sync == "batch"

    def weigh(self, waiting: int, depth: int, share: float = 0.0) -> None:
        """Take note of ``waiting`` memtables and level 0's ``depth``: the more of either, the longer writers rest.

        Each memtable that waits about doubles it, and so does every ``level0_runs`` runs. ``share`` is how much of the
        memory for what waits is taken: where little is left, a few large writes must not use it up.
        """
        is_behind = waiting > 1 or depth > self._options.level0_runs
        self.is_gentle = self._options.sync == "batch" and not is_behind
        self.rest_seconds = max(
            _rest(waiting - _WAITING),
            _rest(depth / self._options.level0_runs - _DEEP),
            _LAST_REST_SECONDS * (min(share, 1) - _MOSTLY_FULL) / (1 - _MOSTLY_FULL),
        )

    def compacts(self, read_bytes: int) -> None:
        """Take note of a compaction that begins: its bytes are its share of time."""
        self._rests_until = self._clock() + read_bytes / self._options.compaction_bytes_s

    def found_no_space(self) -> None:
        """Take note of a job that there was no free space for."""
        self._retry_at = self._clock() + _RETRY_SECONDS

    def put_off_compactions(self) -> None:
        """Take note of a compaction that there was no free space for."""
        self._put_off_until = self._clock() + _PUT_OFF_SECONDS

    def call_for_compactions(self) -> None:
        """Let the next compaction begin although there was no free space for the last one."""
        self._put_off_until = 0.0

    def may_work(self) -> bool:
        """Say whether a job has a chance: there was not just no free space for one."""
        return self._clock() >= self._retry_at

    def may_compact(self, depth: int) -> bool:
        """Say whether the last compaction's share of time is over, or level 0 so deep that it presses."""
        now = self._clock()
        is_time = now >= self._rests_until or depth >= _URGENT * self._options.level0_runs
        return is_time and now >= self._put_off_until


def _rest(too_many: float) -> float:
    """Return the rest in seconds for what there is too much of, 0 and less for none."""
    return min(_REST_SECONDS * (2 ** min(max(too_many, 0), _DOUBLINGS) - 1), _LONGEST_REST_SECONDS)
