"""Maintenance goes by the monotonic clock: a wall clock that jumps neither floods nor stops it."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

from kvbus.core.jobs import Job
from kvbus.runtime.scheduler import Every, Scheduler, SteadyTime


def test_the_time_of_jobs_is_the_monotonic_clocks_whatever_the_wall_clock_says() -> None:
    seconds = 50.0
    steady = SteadyTime(lambda: seconds)
    begun = steady.now()
    assert abs(begun - datetime.now(UTC)) < timedelta(minutes=1)
    for wall in (datetime(1970, 1, 1, tzinfo=UTC), datetime(2057, 1, 1, tzinfo=UTC)):
        assert wall.astimezone(steady) == begun
    seconds += 3.5
    assert datetime.now(steady) - begun == timedelta(seconds=3.5)


def test_what_was_missed_is_not_made_up_for() -> None:
    steady = SteadyTime(lambda: 50.0)
    now, every = steady.now(), Every(2.0)
    assert every.get_next_fire_time(None, now) == now + timedelta(seconds=2)
    assert every.get_next_fire_time(now - timedelta(seconds=1), now) == now + timedelta(seconds=1)
    assert every.get_next_fire_time(now - timedelta(days=365), now) == now + timedelta(seconds=2)


def test_runs_whose_time_passed_while_the_loop_was_held_up_are_counted() -> None:
    seconds, runs = 50.0, []
    jobs = [Job(name=name, every_seconds=every, run=lambda: runs.append(0)) for name, every in (("a", 2), ("b", 100))]

    async def held_up() -> list[int]:
        nonlocal seconds
        scheduler = Scheduler(jobs, lambda event, fields: None, lambda: seconds)
        scheduler.start()
        told: list[int] = []
        for later in (2.5, 7.0):
            seconds += later
            scheduler.pull("b")  # The library looks at all jobs then, as it does when one is due.
            while len(runs) < 2 * (len(told) + 1):
                await asyncio.sleep(0)
            told.append(scheduler.missed_total)
        scheduler.stop()
        return told

    # Runs of a are due at 2, and then at 4, 6 and 8: the first of each group is late, the others never come.
    assert asyncio.run(held_up()) == [0, 2]
