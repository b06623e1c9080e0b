"""Periodic maintenance jobs. The runtime's scheduler and the simulator run the same table of jobs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True, slots=True)
class Job:
    """A function that is called every ``every_seconds`` seconds, between two steps of its node."""

    name: str
    every_seconds: float
    run: Callable[[], object]
