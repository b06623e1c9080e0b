"""The queue in front of the script workers."""

import asyncio

import pytest

from kvbus.gateway.clock import SYSTEM_CLOCK
from kvbus.gateway.redis.scripts.admission import Admission


async def use(queue, name, served, seconds=60.0):
    async with queue.slot(seconds, has_begun=name == "begun"):
        served.append(name)


def test_the_excess_is_refused_in_an_overload_but_not_in_a_burst_and_begun_work_goes_first():
    async def main():
        queue = Admission(1, SYSTEM_CLOCK._replace(monotonic=lambda: now[0]))
        async with queue.slot(0, has_begun=False):
            now[0] += 0.25
        async with queue.slot(0, has_begun=False):
            waiting = asyncio.gather(*(use(queue, name, served) for name in ["new"] * 100 + ["begun"]))
            await asyncio.sleep(0)
            assert await queue.accepts(0)
            with pytest.raises(TimeoutError):
                await use(queue, "late", served, seconds=0)
            assert not await queue.accepts(0)
        await waiting
        assert await queue.accepts(0)

    served, now = [], [0.0]
    asyncio.run(main())
    assert served == ["begun"] + ["new"] * 100


def test_a_slot_is_not_lost_if_its_receiver_is_cancelled():
    async def main():
        queue = Admission(1, SYSTEM_CLOCK._replace(monotonic=lambda: 0.0))
        async with queue.slot(0, has_begun=False):
            waiting = asyncio.create_task(use(queue, "cancelled", served))
            await asyncio.sleep(0)
        waiting.cancel()
        await use(queue, "next", served, seconds=5)

    served = []
    asyncio.run(main())
    assert served == ["next"]
