"""Periodic maintenance jobs. This module is a typed adapter for APScheduler, which has no type annotations.

APScheduler reads the wall clock. After a forward jump it lists every missed run, and after a backward jump it waits
until the clock has caught up. To avoid both, the adapter gives it a time zone that follows the monotonic clock.
"""

from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime, timedelta, tzinfo
from time import monotonic
from typing import Any

from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_SUBMITTED  # type: ignore[import-untyped]
from apscheduler.schedulers.asyncio import AsyncIOScheduler  # type: ignore[import-untyped]
from apscheduler.triggers.base import BaseTrigger  # type: ignore[import-untyped]

from kvbus.core.tick import Job


class MonotonicTimeZone(tzinfo):
    """A time zone that never jumps. Its time is UTC at its creation plus the monotonic time elapsed since then."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._epoch = datetime.now(UTC).replace(tzinfo=self) - timedelta(seconds=clock())

    def now(self) -> datetime:
        """Return the current time, as :func:`datetime.now` does for this time zone."""
        return self._epoch + timedelta(seconds=self._clock())

    def fromutc(self, moment: datetime) -> datetime:
        """Return the current time in this zone, ignoring the wall-clock time ``moment``."""
        return self.now()

    def utcoffset(self, moment: datetime | None) -> timedelta:
        return timedelta()

    def dst(self, moment: datetime | None) -> timedelta:
        return timedelta()

    def tzname(self, moment: datetime | None) -> str:
        return "steady"


class Every(BaseTrigger):  # type: ignore[misc]
    """A trigger that fires every ``seconds`` seconds and does not catch up on missed runs."""

    def __init__(self, seconds: float) -> None:
        self._interval = timedelta(seconds=seconds)

    def __str__(self) -> str:
        return f"every {self._interval.total_seconds():g} s"

    def get_next_fire_time(  # pyright: ignore[reportIncompatibleMethodOverride]
        self, previous_fire_time: datetime | None, now: datetime
    ) -> datetime:
        """Return the time of the run that follows the one scheduled for ``previous_fire_time``."""
        due = (previous_fire_time or now) + self._interval
        return due if due > now else now + self._interval


class Scheduler:
    """Runs periodic jobs on the node's event loop.

    Two runs of the same job never overlap. Errors and missed runs are counted and are not fatal.
    """

    def __init__(
        self,
        jobs: Sequence[Job],
        log: Callable[[str, dict[str, object]], None],
        clock: Callable[[], float] = monotonic,
    ) -> None:
        self._log = log
        self.errors_total = 0
        self.missed_total = 0
        self._time = MonotonicTimeZone(clock)
        self._scheduler: Any = AsyncIOScheduler(
            job_defaults={"misfire_grace_time": None, "coalesce": True, "max_instances": 1}, timezone=self._time
        )
        self._scheduler.add_listener(self._on_job_error, EVENT_JOB_ERROR)
        self._scheduler.add_listener(self._count_missed, EVENT_JOB_SUBMITTED)
        self._is_stopped = False
        self._intervals: dict[str, timedelta] = {}
        now = clock()
        # Align the jobs to whole seconds. The node wakes up at those times anyway, so the jobs cause no extra wake-ups.
        self._origin = self._time.now() - timedelta(seconds=now % 1)
        for job in jobs:
            self.add(job)

    def add(self, job: Job) -> None:
        interval = self._intervals[job.name] = timedelta(seconds=job.every_seconds)
        elapsed_runs = max(0, (self._time.now() - self._origin) // interval)
        self._scheduler.add_job(
            self._on_loop(job.run),
            Every(job.every_seconds),
            id=job.name,
            name=job.name,
            next_run_time=self._origin + (elapsed_runs + 1) * interval,
        )

    def start(self) -> None:
        """Start running the jobs on the current event loop."""
        self._scheduler.start()

    def run_now(self, name: str) -> None:
        """Run the job as soon as possible, between two steps of the node. It then continues at its usual interval."""
        if not self._is_stopped:
            self._scheduler.modify_job(name, next_run_time=self._time.now())

    def stop(self) -> None:
        self._is_stopped = True
        # Pause first, because APScheduler shuts down only in a later iteration of the event loop. Until then it could
        # submit a run, which the shutdown would cancel and log as an error.
        self._scheduler.pause()
        self._scheduler.shutdown(wait=False)

    def _on_loop(self, run: Callable[[], object]) -> Callable[[], Awaitable[None]]:
        """Wrap a job in a coroutine. APScheduler would run a plain function in a thread, concurrently with the node."""

        async def between_steps() -> None:
            # A run that was submitted just before the stop would find the engine closed.
            if not self._is_stopped:
                run()

        return between_steps

    def _on_job_error(self, event: Any) -> None:
        self.errors_total += 1
        self._log("job_failed", {"job": event.job_id, "error": repr(event.exception)})

    def _count_missed(self, event: Any) -> None:
        """Count missed runs. APScheduler coalesces them into one late run and does not report them as missed."""
        late = self._time.now() - event.scheduled_run_times[-1]
        self.missed_total += late // self._intervals[event.job_id]
