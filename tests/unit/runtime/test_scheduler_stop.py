"""Stopping the scheduler while jobs are due reports no error."""

import asyncio
import logging

import pytest

from kvbus.core.tick import Job
from kvbus.runtime.scheduler import Scheduler


def errors_around_a_stop(caplog, before, after):
    """Return everything that is logged as an error if ``before`` and ``after`` use the scheduler around its stop."""
    errors = []

    async def run():
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
        scheduler = Scheduler([Job(name="flush", every_seconds=100, run=int)], lambda *event: errors.append(event))
        scheduler.start()
        await before(scheduler)
        scheduler.stop()
        for _ in range(5):
            after(scheduler)
            await asyncio.sleep(0)

    asyncio.run(run())
    return errors + [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.parametrize("turns", range(4))
def test_a_job_that_is_due_at_the_stop_is_not_reported_as_failed(caplog, turns):
    async def make_due(scheduler):
        await asyncio.sleep(0)
        scheduler.run_now("flush")
        for _ in range(turns):
            await asyncio.sleep(0)

    assert errors_around_a_stop(caplog, make_due, lambda scheduler: None) == []


def test_a_memtable_that_fills_after_the_stop_causes_no_error(caplog):
    assert errors_around_a_stop(caplog, lambda _: asyncio.sleep(0), lambda scheduler: scheduler.run_now("flush")) == []


@pytest.mark.parametrize("turns", range(4))
def test_no_job_runs_after_the_stop_because_the_engine_may_be_closed(turns):
    events = []

    async def run():
        scheduler = Scheduler([Job(name="flush", every_seconds=100, run=lambda: events.append("run"))], print)
        scheduler.start()
        await asyncio.sleep(0)
        scheduler.run_now("flush")
        for _ in range(turns):
            await asyncio.sleep(0)
        scheduler.stop()
        events.append("stop")
        for _ in range(5):
            await asyncio.sleep(0)

    asyncio.run(run())
    assert events[-1] == "stop"
