"""The time of a client, which is virtual in a simulated cluster."""

from collections.abc import Callable
from typing import Any, NamedTuple


class Timer(NamedTuple):
    """A monotonic clock in seconds, and a function that sleeps. With asyncio, its result must be awaited."""

    clock: Callable[[], float]
    sleep: Callable[[float], Any]
