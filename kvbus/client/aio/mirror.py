"""The mirror of the asyncio client. A background task keeps it current."""

import asyncio
import os
from collections.abc import Callable
from contextlib import AsyncExitStack
from contextvars import Context
from typing import Self

from kvbus.client.aio.watch import AsyncChanges
from kvbus.client.collection.mirror import MirrorState
from kvbus.client.collection.view import ChangeDecoder


class AsyncMirror[T](MirrorState[T]):
    """A :class:`Mirror` for ``async with``. :meth:`AsyncCollection.mirror` creates it."""

    def __init__(self, watch: Callable[[], AsyncChanges], decode: ChangeDecoder[T]) -> None:
        super().__init__(decode)
        self._open_watch = watch
        self._cleanup = AsyncExitStack()

    async def __aenter__(self) -> Self:
        self._reset(asyncio.get_running_loop().time)
        async with AsyncExitStack() as cleanup:
            changes = await cleanup.enter_async_context(self._open_watch())
            self._attach(changes.state)
            async for change in changes:
                if self._apply(change):
                    break
            else:
                raise RuntimeError("the client is closed; open a new one")
            # The task outlives the caller's request, so it must not inherit its context, such as its trace.
            follower = asyncio.create_task(self._follow(changes), name="kvbus-mirror", context=Context())
            cleanup.callback(follower.cancel)
            self._process, self._cleanup = os.getpid(), cleanup.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._process = None
        await self._cleanup.aclose()

    async def _follow(self, changes: AsyncChanges) -> None:
        try:
            async for change in changes:
                self._apply(change)
        except Exception as error:
            self._fail(error)
        else:
            self._on_watch_closed()
