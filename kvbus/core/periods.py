"""Aligned timers. Timers with the same period fire together, so an idle node wakes up once for all of them."""

from __future__ import annotations


def next_period(now: float, seconds: float) -> float:
    """Return the multiple of ``seconds`` that is between 0.5 and 1.5 periods after ``now``."""
    return (round(now / seconds) + 1) * seconds
