"""The event loop for the load generators. Like a node, they use uvloop if it is installed."""

import asyncio
from collections.abc import Coroutine
from importlib.metadata import PackageNotFoundError, version


def uvloop_version() -> str | None:
    """Return the version of uvloop, or None if it is not installed."""
    try:
        return version("uvloop")
    except PackageNotFoundError:
        return None


def run[Result](main: Coroutine[object, object, Result]) -> Result:
    """Run ``main`` to completion, and return its result."""
    if uvloop_version() is None:
        return asyncio.run(main)
    import uvloop

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(main)
