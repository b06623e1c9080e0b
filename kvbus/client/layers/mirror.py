"""Mirrors: local copies of a collection, which a watch keeps current in the background."""

import os
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Self

from kvbus.client.aio.background import current_clock, follow_in_background
from kvbus.client.aio.watch import AsyncChanges
from kvbus.client.collection.mirror import MirrorState
from kvbus.client.collection.view import ChangeDecoder


class AsyncMirror[T](MirrorState[T]):
    """A read-only ``Mapping`` that a watch keeps current inside a ``with`` block.

    :meth:`AsyncCollection.mirror` creates it.

    Reading it sends no request, and decodes the value again, so the caller may change the result. While a partition is
    unavailable, its keys keep their last state and ``age_ms`` grows. A key raises ``InvalidValue`` or ``Siblings`` as
    the collection's ``get`` would, and so do ``items``, ``values`` and ``copy``. If the mirror's watch stops for good,
    as after a keyspace was dropped, every read raises ``RuntimeError``.

    With asyncio, use ``async with``.
    """

    def __init__(self, watch: Callable[[], AsyncChanges], decode: ChangeDecoder[T]) -> None:
        super().__init__(decode)
        self._open_watch = watch
        self._cleanup = AsyncExitStack()

    async def __aenter__(self) -> Self:
        self._reset(current_clock())
        async with AsyncExitStack() as cleanup:
            changes = await cleanup.enter_async_context(self._open_watch())
            self._attach(changes.state)
            async for change in changes:
                if self._apply_initial([change, *changes.state.pop_changes()]):
                    break
            else:
                raise RuntimeError("the client is closed; open a new one")
            cleanup.callback(follow_in_background(self._follow, changes))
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
