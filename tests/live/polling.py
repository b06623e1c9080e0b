"""Waiting for a condition that another process or thread brings about. The benchmarks use this module too."""

from collections.abc import Callable
from time import monotonic, sleep
from typing import TypeVar

_Result = TypeVar("_Result")


def wait_for(
    condition: Callable[[], _Result],
    details: str | Callable[[], object] = "",
    *,
    seconds: float = 60,
    pause_seconds: float = 0.002,
) -> _Result:
    """Call ``condition`` until its result is true, and return that result.

    Raises:
        AssertionError: ``seconds`` have passed. The message has ``details``, which may be a function.
    """
    deadline = monotonic() + seconds
    while not (result := condition()):
        if monotonic() >= deadline:
            raise AssertionError(f"timed out after {seconds} s: {details() if callable(details) else details}")
        sleep(pause_seconds)
    return result
