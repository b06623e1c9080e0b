"""Waiting for a condition that another process or thread brings about. The benchmarks use this module too."""

from collections.abc import Callable
from time import monotonic, sleep


def wait_for[Result](
    condition: Callable[[], Result],
    details: str | Callable[[], object] = "",
    *,
    seconds: float = 60,
    pause_seconds: float = 0.002,
) -> Result:
    """Call ``condition`` until its result is true, and return that result.

    Raises:
        AssertionError: ``seconds`` have passed. The message has ``details``, which may be a function.
    """
    if not (result := poll(condition, seconds=seconds, pause_seconds=pause_seconds)):
        raise AssertionError(f"timed out after {seconds} s: {details() if callable(details) else details}")
    return result


def poll[Result](condition: Callable[[], Result], *, seconds: float, pause_seconds: float) -> Result:
    """Wait like :func:`wait_for`, but return the last, false result after ``seconds`` instead of failing."""
    deadline = monotonic() + seconds
    while not (result := condition()) and monotonic() < deadline:
        sleep(pause_seconds)
    return result
