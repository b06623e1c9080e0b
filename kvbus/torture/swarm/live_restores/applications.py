"""The part that the applications of both workloads share."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

from kvbus.client import AsyncClient, PutReply
from kvbus.client.failures import LeaseLost
from kvbus.core.backup.refusal import is_restoring
from kvbus.errors import ClientError
from kvbus.sim.world import World
from kvbus.torture.checks.live_restores import Write
from kvbus.torture.workloads.program import Program
from kvbus.torture.workloads.registers import DEADLINE_MS


class Application(Program):
    """A process with one client, which works until the virtual time ``end``. ``beside`` is the client's only node."""

    def __init__(self, world: World, rng: Random, keyspace: str, end: float, beside: str | None = None) -> None:
        super().__init__(world, rng)
        self._end = end
        self.client = self.open_client(
            AsyncClient, keyspace=keyspace, deadline_ms=DEADLINE_MS, retry_writes=rng.random() < 1 / 2, beside=beside
        )

    @property
    def now(self) -> float:
        return self._world.timeline.now

    def repeat(self, action: Callable[[], Awaitable[object]], pause_seconds: float) -> None:
        """Start a task that repeats ``action``, with pauses of this average length."""

        async def work() -> None:
            while self.now < self._end:
                await action()
                await asyncio.sleep(self._rng.uniform(0, 2 * pause_seconds))

        self.start(work())

    async def record(self, write: Write, call: Awaitable[object]) -> None:
        """Await a call, and store its outcome in ``write``."""
        try:
            reply = await call
        except ClientError as error:
            write.has_failed, write.was_fenced = error.definite, is_restoring(error)
        except LeaseLost:
            write.has_failed = True
        else:
            if not (isinstance(reply, PutReply) and reply.degraded):
                write.acknowledged_at = self.now
