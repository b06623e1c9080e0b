"""Admission control for scripts: the queue in front of the workers."""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from kvbus.gateway.clock import Clock

_QUEUE_SECONDS = 1.0
"""During an overload, the queue holds only as much work as the workers can do in this time."""
_OVERLOAD_SECONDS = 2.0
"""An overload is over when no script has been refused for this long."""
_PAUSE_SECONDS = 1.0
"""The shortest delay of a refusal. Without it, clients that retry at once would take the CPU from the workers."""
_SMOOTHING = 0.1


class Admission:
    """Hands out a fixed number of slots, first to work that has already begun, and otherwise in order of arrival.

    A burst may wait until its deadline. Once a script has missed that, the queue is overloaded, and ``accepts``
    refuses the excess before it causes any work.
    """

    def __init__(self, slots: int, clock: Clock) -> None:
        self._clock = clock
        # A slot is free only while nobody waits.
        self._slots = self._free = slots
        self._begun = OrderedDict[asyncio.Event, None]()
        self._new = OrderedDict[asyncio.Event, None]()
        self._overloaded_until = 0.0
        self._mean_run_seconds = 0.0

    async def accepts(self, latest_reply: float) -> bool:
        """Return whether a new script should read its keys and join the queue. ``latest_reply`` is a monotonic time."""
        now, queued_seconds = self._clock.monotonic(), len(self._new) * self._mean_run_seconds / self._slots
        if now >= self._overloaded_until or queued_seconds <= _QUEUE_SECONDS:
            return True
        self._overloaded_until = now + _OVERLOAD_SECONDS
        await asyncio.sleep(min(_PAUSE_SECONDS * (1 + self._clock.random()), latest_reply - now))
        return False

    @asynccontextmanager
    async def slot(self, latest_start: float, *, has_begun: bool) -> AsyncGenerator[None]:
        """Hold a slot, or raise ``TimeoutError`` if none is free by the monotonic time ``latest_start``."""
        if self._free:
            self._free -= 1
        else:
            await self._wait(latest_start - self._clock.monotonic(), has_begun)
        started_at = self._clock.monotonic()
        try:
            yield
        finally:
            self._mean_run_seconds += _SMOOTHING * (self._clock.monotonic() - started_at - self._mean_run_seconds)
            self._release()

    async def _wait(self, seconds: float, has_begun: bool) -> None:
        queue, admitted = self._begun if has_begun else self._new, asyncio.Event()
        queue[admitted] = None
        try:
            async with asyncio.timeout(seconds):
                await admitted.wait()
        except BaseException:
            self._overloaded_until = self._clock.monotonic() + _OVERLOAD_SECONDS
            if admitted.is_set():
                self._release()
            else:
                del queue[admitted]
            raise

    def _release(self) -> None:
        if queue := self._begun or self._new:
            admitted, _ = queue.popitem(last=False)
            admitted.set()
        else:
            self._free += 1
