"""Semaphores: several locks, of which a holder needs any one."""

from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Self, cast

from kvbus.client.aio.background import current_holder
from kvbus.client.aio.lock import AsyncLock
from kvbus.client.api.permits import SemaphoreState
from kvbus.client.failures import LockLost


class AsyncSemaphore(SemaphoreState[AsyncLock], AsyncLock):
    """A distributed semaphore that concurrent callers can share. Its methods are those of :class:`AsyncLock`."""

    async def acquire(self) -> bool:
        """Wait for a further permit."""
        await self._take(self._permit_to_acquire(), is_block=False)
        return True

    async def release(self) -> None:
        """Release the caller's permit, or another one if the caller has none."""
        await self._give_back(AsyncLock.release, ends_block=False)

    async def wait_lost(self, timeout_ms: int | None = None) -> bool:
        """Wait until the caller's permit is no longer held."""
        return await self._current().wait_lost(timeout_ms)

    async def __aenter__(self) -> Self:
        permit = cast("Self", self._new_permit())
        await self._take(permit, is_block=True)
        return permit

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._give_back(lambda permit: permit.__aexit__(kind, error, traceback), ends_block=True)

    async def _take(self, permit: AsyncLock, *, is_block: bool) -> None:
        await permit.acquire()
        try:
            self._add(permit, is_block=is_block)
        except BaseException as error:
            await permit.__aexit__(type(error), error, None)
            raise

    async def _give_back(self, release: Callable[[AsyncLock], Awaitable[None]], *, ends_block: bool) -> None:
        chosen: list[AsyncLock] = []
        try:
            await release(self._permit_to_release(ends_block=ends_block, chosen=chosen))
        except LockLost:
            raise
        except BaseException as error:
            # A signal handler has raised. No later call could find the permit, so it would be renewed for ever.
            for permit in chosen:
                await permit.__aexit__(type(error), error, None)
            raise

    def _new_permit(self) -> AsyncLock:
        return AsyncLock(self._caller, self._settings, self._perform)

    def _holder(self) -> object:
        return current_holder()
