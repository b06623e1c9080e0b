"""The generator methods of the iterator that ``watch`` and ``changes`` return."""

from abc import abstractmethod
from collections.abc import AsyncGenerator, Callable
from types import TracebackType
from typing import NoReturn

from kvbus.client.api.watch import Watch


class AsyncBaseChanges[Event](AsyncGenerator[Event]):
    """The part of ``AsyncChanges`` that delivers the changes and stops the watch."""

    state: Watch[Event]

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

    async def __aexit__(self, *_: object) -> None:
        self.state.close()

    def __del__(self) -> None:
        self.state.close()

    @abstractmethod
    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until the watch meets ``condition``."""
