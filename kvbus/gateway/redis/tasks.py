"""The background tasks of the Redis listener."""

import asyncio
from collections.abc import Callable, Coroutine

import structlog

from kvbus.gateway.redis.replies import RedisError


class Tasks:
    """Keeps running tasks alive, and makes sure that a bug in one of them does not leave a client waiting."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Task[None], Callable[[RedisError], None]] = {}

    def start(self, work: Coroutine[None, None, None], on_crash: Callable[[RedisError], None]) -> None:
        task = asyncio.create_task(work)
        self._running[task] = on_crash
        task.add_done_callback(self._on_done)

    async def cancel_all(self) -> None:
        while self._running:
            for task in self._running:
                task.cancel()
            await asyncio.wait(self._running)
            await asyncio.sleep(0)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        on_crash = self._running.pop(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            structlog.get_logger().error("redis_command_crashed", exc_info=error)
            on_crash(RedisError("the gateway failed unexpectedly; its log has the details", "UNKNOWN"))
