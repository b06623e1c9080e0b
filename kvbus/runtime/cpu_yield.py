"""Cooperative CPU yielding, which lets the node run ahead of its worker process.

The node and the worker often wait for the same disk flush and then wake up on the same CPU. The kernel may run the
worker first, for milliseconds, while the other CPUs are idle. A lower priority alone does not prevent this.
"""

import os
from collections.abc import Callable
from time import perf_counter, sleep

_YIELD_BUDGET_DIVISOR = 4

_yield: Callable[[], object] = getattr(os, "sched_yield", lambda: sleep(0))


class CpuYield:
    """A callable that lets another waiting process use the CPU.

    On a machine whose CPUs are never idle, a job that always yields would starve. A job therefore spends at most a
    quarter of its time yielding, measured from the first call.
    """

    __slots__ = ("_first_call_at", "_yielded_seconds")

    def __init__(self) -> None:
        self._first_call_at = self._yielded_seconds = 0.0

    def __call__(self) -> None:
        """Yield the CPU, unless this job has used up its budget for yielding."""
        started_at = perf_counter()
        if not self._first_call_at:
            self._first_call_at = started_at
        if self._yielded_seconds * _YIELD_BUDGET_DIVISOR <= started_at - self._first_call_at:
            _yield()
            self._yielded_seconds += perf_counter() - started_at
