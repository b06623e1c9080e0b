"""Periodic timers with the same period wake up together, and only once per period."""

from random import Random

from kvbus.core.tick import next_period


def test_all_callers_within_a_period_get_the_same_wake_time() -> None:
    assert {next_period(now, 0.5) for now in (9.8, 10.0, 10.2)} == {10.5}


def test_next_period_starts_later_despite_float_rounding() -> None:
    random, now = Random(1), 0.0
    for _ in range(10_000):
        following = next_period(now, 0.1)
        assert 0.049 < following - now < 0.151
        now = following + random.choice((0.0, 0.0, 0.001))
