"""Admission control for large writes: a limit on the bytes that are in flight to one keyspace.

Without it, many clients with large values fill the queues of the nodes until every request times out, and the retries
keep those queues full. A write that waits here instead has not been sent, so its outcome is never unknown.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext

from kvbus.errors import Overloaded
from kvbus.gateway.clock import Clock

_BUDGET_BYTES = 4 << 20
_SMALL_BYTES = 16 << 10
"""A write up to this size is not counted and never waits, so that locks and counters do not queue behind pages."""


class WriteBudget:
    """Admits large writes in the order of their arrival."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._in_flight_bytes = 0
        self._first_in_line = asyncio.Lock()
        self._released = asyncio.Event()

    def reserve(self, size: int, latest_start: float) -> AbstractAsyncContextManager[None]:
        """Return a block in which ``size`` bytes may be sent. A write above the whole budget is sent alone.

        Raises:
            Overloaded: There was no room before ``latest_start``, which is a monotonic time.
        """
        return nullcontext() if size <= _SMALL_BYTES else self._reserved(size, latest_start)

    @asynccontextmanager
    async def _reserved(self, size: int, latest_start: float) -> AsyncGenerator[None]:
        try:
            async with asyncio.timeout(latest_start - self._clock.monotonic()), self._first_in_line:
                while self._in_flight_bytes and self._in_flight_bytes + size > _BUDGET_BYTES:
                    self._released.clear()
                    await self._released.wait()
        except TimeoutError:
            raise Overloaded("earlier large writes took too long; send fewer at a time") from None
        self._in_flight_bytes += size
        try:
            yield
        finally:
            self._in_flight_bytes -= size
            self._released.set()
