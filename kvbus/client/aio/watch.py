"""The iterator that the asyncio client's ``watch`` and ``changes`` return."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from types import TracebackType
from typing import NoReturn, Self

from kvbus.client.api.watch import Change, Watch


class AsyncChanges[Event = Change](AsyncGenerator[Event]):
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

    async def asend(self, value: None, /) -> Event:
        """Wait for the next change and return it, as ``anext`` does."""
        watch = self.state
        while (change := watch.pop_change()) is None:
            if watch.is_over:
                raise StopAsyncIteration
            await self._wait_until(watch.is_readable)
        return change

    async def athrow(
        self,
        kind: type[BaseException] | BaseException,
        error: BaseException | object = None,
        traceback: TracebackType | None = None,
        /,
    ) -> NoReturn:
        """Stop the watch and raise the exception, as an asynchronous generator does."""
        self.state.close()
        raise error if isinstance(error, BaseException) else kind

    async def aclose(self) -> None:
        """Stop the watch and end the iteration. Any task may call this method."""
        self.state.close()

    async def __aenter__(self) -> Self:
        await self._wait_until(self.state.is_start_decided)
        self.state.raise_error()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.state.close()

    def __del__(self) -> None:
        self.state.close()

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
