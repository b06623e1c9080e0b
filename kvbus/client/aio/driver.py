"""The calls that wait in a way of their own with asyncio, and the methods that all other calls need."""

import asyncio
import os
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from inspect import isawaitable
from typing import Any, Unpack, cast, overload
from uuid import UUID

from kvbus.client.aio.futures import FutureOperation, ReplyFuture
from kvbus.client.aio.lock import AsyncLock
from kvbus.client.aio.transaction import AsyncTransaction
from kvbus.client.aio.watch import AsyncChanges
from kvbus.client.api.feed import ChangeBatch, ChangeFeed
from kvbus.client.api.options import (
    TransactOptions,
)
from kvbus.client.api.procedures import Caller, Procedure
from kvbus.client.api.requests import Text
from kvbus.client.api.transactions import TransactLoop, reject_lazy_result
from kvbus.client.api.turn import Turn
from kvbus.client.api.watch import Change, Watch
from kvbus.client.default_options import DefaultOptions


class AsyncDriver(DefaultOptions):
    """The part of ``AsyncClient`` below its basic calls. It leaves the connections to that class."""

    _caller: Caller
    _loop: asyncio.AbstractEventLoop | None
    _process: int
    _lock_refusal: str | None = None
    """The reason why a client has no locks. A task can renew a lock in a simulated cluster too."""

    # Unlike the other methods, ``transact`` starts only when it is awaited. An early start would move ``fn`` from one
    # task to another, which breaks ``asyncio.timeout`` inside ``fn``.
    @overload
    async def transact[T](
        self,
        fn: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        id: None = None,
        fence: AsyncLock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T: ...

    @overload
    async def transact[T](
        self,
        fn: Callable[[AsyncTransaction], T],
        *,
        id: None = None,
        fence: AsyncLock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T: ...

    @overload
    async def transact[T](
        self,
        fn: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        id: Text | UUID,
        fence: AsyncLock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T | None: ...

    @overload
    async def transact[T](
        self,
        fn: Callable[[AsyncTransaction], T],
        *,
        id: Text | UUID,
        fence: AsyncLock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T | None: ...

    @overload
    async def transact[T](
        self,
        fn: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        id: Text | UUID,
        result_type: object,
        exact: bool = True,
        fence: AsyncLock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T: ...

    @overload
    async def transact[T](
        self,
        fn: Callable[[AsyncTransaction], T],
        *,
        id: Text | UUID,
        result_type: object,
        exact: bool = True,
        fence: AsyncLock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T: ...

    async def transact[T](
        self,
        fn: Callable[[AsyncTransaction], Awaitable[T] | T],
        *,
        id: Text | UUID | None = None,
        result_type: object = None,
        exact: bool = True,
        fence: AsyncLock | None = None,
        **options: Unpack[TransactOptions],
    ) -> T | None:
        """Run ``fn`` as a transaction. See :meth:`Client.transact`.

        ``fn`` receives an :class:`AsyncTransaction`, and must be an async function if it reads. It first runs when you
        await the call.
        """
        loop = TransactLoop(self._caller, id, result_type, exact, fence, options)
        try:
            while True:
                result, error = None, None
                try:
                    with loop.attempt.own_writes:
                        returned = fn(AsyncTransaction(loop.attempt, self._perform))
                        result = cast("T", await returned if isawaitable(returned) else returned)
                except Exception as raised:
                    error = raised
                reject_lazy_result(result)
                if await self._perform(loop.finish(result, error)):
                    return cast("T | None", loop.result)
        finally:
            self._end_turn(loop.turn)

    def watch(
        self,
        prefix: Text = b"",
        *,
        initial: bool = True,
        beat_s: float = 10.0,
        keyspace: str | None = None,
        wait_for_cluster: bool = False,
    ) -> AsyncChanges:
        """Watch the keys that start with ``prefix``, with ``async for``. See :meth:`Client.watch`.

        The call returns at once, and the iterator raises the errors. ``async with client.watch(...)`` waits until the
        watch has started. With ``initial=False``, this client's later operations also wait up to one second for that,
        so that the watch reports them. Any task may call the iterator's ``aclose`` method.
        """
        watch = Watch(
            self._defaults, prefix, keyspace, initial=initial, beat_s=beat_s, waits_for_cluster=wait_for_cluster
        )
        changes = AsyncChanges(watch, self._start_watch)
        # If this client cannot use a running event loop yet, the first iteration starts the watch or raises the error.
        with suppress(RuntimeError):
            changes.submit()
        return changes

    def changes(
        self, prefix: Text = b"", after: bytes | None = None, *, keyspace: str | None = None
    ) -> AsyncChanges[ChangeBatch[Change]]:
        """Follow every change of the keys that start with ``prefix``, with ``async for``. See :meth:`Client.changes`.

        The call returns at once. The feed starts with ``async with`` or the first iteration, which raise the errors.
        """
        return AsyncChanges(ChangeFeed(self._defaults, prefix, keyspace, after), self._start_watch)

    @abstractmethod
    async def close(self) -> None: ...

    def _perform_later(self, seconds: float, procedure: Procedure[None]) -> Callable[[], object]:
        """Start a procedure in the background after a delay, and return the function that prevents or stops it."""

        async def perform() -> None:
            # The client may have been closed meanwhile.
            with suppress(RuntimeError):
                await self._perform(procedure)

        loop, tasks = asyncio.get_running_loop(), list[asyncio.Task[None]]()
        # The procedure is no part of the caller's request, so it must not inherit its context, such as its trace.
        timer = loop.call_later(seconds, lambda: tasks.append(loop.create_task(perform())), context=Context())

        def stop() -> None:
            timer.cancel()
            for task in tasks:
                task.cancel()

        return stop

    def _can_use(self, loop: asyncio.AbstractEventLoop) -> bool:
        return self._loop is loop or self._loop is None or os.getpid() != self._process

    async def _overlap(self, operation: FutureOperation, meanwhile: Callable[[], None]) -> Any:
        """Run one operation, and call ``meanwhile`` after the event loop has sent the request."""
        reply = self._start(operation)
        try:
            await asyncio.sleep(0)
            meanwhile()
            return await reply
        finally:
            reply.cancel()

    @abstractmethod
    def _start(self, operation: FutureOperation) -> ReplyFuture[Any]:
        """Submit one operation, and return the future of its reply."""

    @abstractmethod
    def _start_watch(self, watch: Watch[Any]) -> None: ...

    @abstractmethod
    async def _perform[T](self, procedure: Procedure[T]) -> T:
        """Carry out the steps of a procedure."""

    @abstractmethod
    def _end_turn(self, turn: Turn | None) -> None: ...
