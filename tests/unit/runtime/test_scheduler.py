"""Maintenance jobs follow the monotonic clock, so jumps of the wall clock neither repeat nor stall them."""

import asyncio
from datetime import UTC, datetime, timedelta

from kvbus.core.tick import Job
from kvbus.runtime.scheduler import Every, MonotonicTimeZone, Scheduler


def test_job_time_follows_the_monotonic_clock() -> None:
    seconds = 50.0
    steady = MonotonicTimeZone(lambda: seconds)
    begun = steady.now()
    assert abs(begun - datetime.now(UTC)) < timedelta(minutes=1)
    for wall in (datetime(1970, 1, 1, tzinfo=UTC), datetime(2057, 1, 1, tzinfo=UTC)):
        assert wall.astimezone(steady) == begun
    seconds += 3.5
    assert datetime.now(steady) - begun == timedelta(seconds=3.5)


def test_missed_runs_are_not_caught_up() -> None:
    steady = MonotonicTimeZone(lambda: 50.0)
    now, every = steady.now(), Every(2.0)
    assert every.get_next_fire_time(None, now) == now + timedelta(seconds=2)
    assert every.get_next_fire_time(now - timedelta(seconds=1), now) == now + timedelta(seconds=1)
    assert every.get_next_fire_time(now - timedelta(days=365), now) == now + timedelta(seconds=2)


def test_runs_missed_while_the_loop_was_blocked_are_counted() -> None:
    seconds, runs = 50.0, []
    jobs = [Job(name=name, every_seconds=every, run=lambda: runs.append(0)) for name, every in (("a", 2), ("b", 100))]

    async def held_up() -> list[int]:
        nonlocal seconds
        scheduler = Scheduler(jobs, lambda event, fields: None, lambda: seconds)
        scheduler.start()
        missed_totals: list[int] = []
        for later in (2.5, 7.0):
            seconds += later
            scheduler.run_now("b")  # APScheduler now checks all jobs, as it does when one is due.
            while len(runs) < 2 * (len(missed_totals) + 1):
                await asyncio.sleep(0)
            missed_totals.append(scheduler.missed_total)
        scheduler.stop()
        return missed_totals

    # Job a is due at 2, and then at 4, 6 and 8. The first run of each group is late, and the others are missed.
    assert asyncio.run(held_up()) == [0, 2]
