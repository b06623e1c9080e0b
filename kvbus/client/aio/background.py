"""The functions through which the layers use tasks. :mod:`kvbus.client.sync.background` has them for threads."""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

from kvbus.client.aio.watch import AsyncChanges


def current_clock() -> Callable[[], float]:
    """Return the clock of the running event loop, which is virtual in a simulated cluster."""
    return asyncio.get_running_loop().time


def current_holder() -> object:
    """Return the caller's task, or None in another thread, which may read the state of a semaphore."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def follow_in_background(
    follow: Callable[[AsyncChanges], Coroutine[Any, Any, None]], changes: AsyncChanges
) -> Callable[[], object]:
    """Start ``follow`` in a task, and return the function that stops it."""
    # The task outlives the caller's request, so it must not inherit its context, such as its trace.
    return asyncio.create_task(follow(changes), name="kvbus-mirror", context=Context()).cancel
