"""The blocking client's watch, which runs an asyncio watch in a background thread."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Generator
from queue import Empty, Full, Queue
from threading import Event, Thread

from kvbus.client.api.watch import Change

_MAX_BUFFERED = 1000
_POLL_SECONDS = 0.1


def changes_in_thread(watch: Callable[[], AsyncGenerator[Change, None]]) -> Generator[Change, None, None]:
    """Run ``watch`` in a thread with its own event loop, yield its changes and re-raise its errors."""
    told: Queue[Change | BaseException] = Queue(_MAX_BUFFERED)
    is_over = Event()

    async def hand_over(changes: AsyncGenerator[Change, None]) -> None:
        async for change in changes:
            while True:
                try:
                    told.put_nowait(change)
                except Full:
                    await asyncio.sleep(_POLL_SECONDS / 10)
                else:
                    break

    async def follow() -> None:
        changes = watch()
        handing_over = asyncio.ensure_future(hand_over(changes))
        try:
            while not (is_over.is_set() or handing_over.done()):
                await asyncio.wait([handing_over], timeout=_POLL_SECONDS)
        finally:
            handing_over.cancel()
            (end,) = await asyncio.gather(handing_over, return_exceptions=True)
            await changes.aclose()
        if isinstance(end, Exception):
            raise end

    def run() -> None:
        try:
            asyncio.run(follow())
        except BaseException as error:
            told.put(error)

    thread = Thread(target=run, name="kvbus-watch", daemon=True)
    thread.start()
    process = os.getpid()
    try:
        while True:
            if os.getpid() != process:
                raise RuntimeError("a watch belongs to the process that started it; call watch() again after a fork")
            change = told.get()
            if isinstance(change, BaseException):
                raise change
            yield change
    finally:
        is_over.set()
        while thread.is_alive():
            # Drain the queue, because the thread may be blocked on adding an error to it.
            try:
                told.get(timeout=_POLL_SECONDS)
            except Empty:
                continue
