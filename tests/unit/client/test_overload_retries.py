"""During an overload, the gateway limits its retries, and a restore and a switch wait."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from kvbus.backup.page_writer import with_retries
from kvbus.client.replies import PutReply
from kvbus.errors import Overloaded, RequestTimeout
from kvbus.gateway.clock import SYSTEM_CLOCK
from kvbus.gateway.redis.requests.retries import retry
from kvbus.switch.copier import Copier

STORED = PutReply(b"ctx")


@pytest.fixture
def pauses(monkeypatch):
    """The durations of all sleeps, which advance the gateway's clock and take no time."""
    slept = []

    async def sleep(seconds):
        slept.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    return slept


def failing(errors):
    """Return a request that raises and removes each of ``errors`` before it succeeds."""

    async def send(*_):
        if errors:
            raise errors.pop(0)("failed")
        return STORED

    return send


def test_gateway_retries_the_refusals_of_a_burst_but_not_those_of_a_sustained_overload(pauses):
    sustained = partial(Overloaded, details={"sustained": True})
    clock = SYSTEM_CLOCK._replace(monotonic=lambda: sum(pauses))

    def succeeds(errors):
        with suppress(Overloaded):
            return asyncio.run(retry(clock, failing(errors), sum(pauses) + 5, is_repeatable=True)) is STORED
        return False

    assert succeeds([Overloaded] * 20)
    assert not succeeds([Overloaded] * 100)
    assert not succeeds([sustained])
    assert succeeds([RequestTimeout, sustained, sustained]), "only a success resolves an unknown outcome"


def test_restore_waits_for_an_overloaded_cluster_while_it_makes_progress(pauses):
    assert asyncio.run(with_retries([failing([Overloaded] * count) for count in (25, 50)])) == [STORED] * 2
    with pytest.raises(Overloaded):
        asyncio.run(with_retries([failing([Overloaded] * 50)]))


def test_switch_waits_for_an_overloaded_node():
    procedure = Copier(["n1"], {}, [], keeps_newest=False).request("n1", "read")
    request = next(procedure)
    for _ in range(25):
        procedure.send(Overloaded("busy"))
        assert next(procedure) == request


def test_cancelled_restore_leaves_no_operation_whose_error_nobody_retrieves():
    async def cancel():
        loop = asyncio.get_running_loop()
        futures = [loop.create_future() for _ in range(3)]
        task = asyncio.create_task(with_retries([lambda each=each: each for each in futures]))
        loop.call_soon(task.cancel)
        await asyncio.wait([task])
        return [each.cancelled() for each in futures]

    assert asyncio.run(cancel()) == [True] * 3
