"""Periods: whoever keeps to them wakes up with the others, and never twice for one."""

from __future__ import annotations

from random import Random

from kvbus.core.periods import next_period


def test_all_that_ask_within_one_period_are_told_the_same_moment() -> None:
    assert {next_period(now, 0.5) for now in (9.8, 10.0, 10.2)} == {10.5}


def test_the_next_period_always_begins_later_however_floats_are_rounded() -> None:
    random, now = Random(1), 0.0
    for _ in range(10_000):
        following = next_period(now, 0.1)
        assert 0.049 < following - now < 0.151
        now = following + random.choice((0.0, 0.0, 0.001))
