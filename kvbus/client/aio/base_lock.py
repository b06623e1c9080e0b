"""The context manager of a distributed lock."""

from abc import abstractmethod
from contextlib import suppress
from types import TracebackType
from typing import Self

from kvbus.client.api.lease import LockState
from kvbus.client.failures import LockLost


class AsyncBaseLock[Renewer](LockState):
    """The part of ``AsyncLock`` that holds the lock during a block."""

    _renewer: Renewer | None = None
    """The thread or task that renews the lease, from the acquisition until the release."""

    @abstractmethod
    async def acquire(self) -> bool: ...

    @abstractmethod
    async def release(self) -> None: ...

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._renewer is not None:
            # The block's own exception takes precedence.
            with suppress(*(() if kind is None else (LockLost,))):
                await self.release()
