"""The iterator that the asyncio client's ``watch`` and ``changes`` return."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Self

from kvbus.client.aio.base_changes import AsyncBaseChanges
from kvbus.client.api.watch import Change, Watch


class AsyncChanges[Event = Change](AsyncBaseChanges[Event]):
    """The changes of one watch or feed, which stops when you close this iterator or drop the last reference to it.

    The iterator is also an asynchronous context manager, which waits until the watch has started and closes it on exit.
    Cancelling a task that waits for a change does not stop the watch.
    """

    def __init__(self, watch: Watch[Event], start: Callable[[Watch[Event]], None]) -> None:
        self.state = watch
        self._start = start
        self._is_submitted = False

    def submit(self) -> None:
        """Register the watch with the client, unless it is already registered. An event loop must be running."""
        if not (self._is_submitted or self.state.is_over):
            self._start(self.state)
            self._is_submitted = True

    async def __aenter__(self) -> Self:
        await self._wait_until(self.state.is_start_decided)
        self.state.raise_error()
        return self

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        self.submit()
        loop, woken = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            # The watch may be closed from another thread, or after the loop has been closed.
            if condition():
                with suppress(RuntimeError):
                    loop.call_soon_threadsafe(woken.set)

        self.state.listeners.append(wake)
        try:
            if not condition():
                await woken.wait()
        finally:
            self.state.listeners.remove(wake)
