"""The scaling policy, tested on individual cases and over a simulated week."""

from collections.abc import Callable
from dataclasses import dataclass, field
from math import cos, pi
from random import Random
from typing import Any

import pytest

from kvbus.autoscale.policy import Rules, Sample, decide

RULES = Rules(min=3, max=5)
NOW = 10_000.0
MINUTE, HOUR = 60, 3600
DAY = 24 * HOUR


def seen(*parts: tuple[float, dict[str, Any]], nodes: int = 4) -> list[Sample]:
    """Return one sample per ten seconds up to now. Each part is a duration in minutes and the samples' fields."""
    samples: list[Sample] = []
    at = NOW
    for minutes, fields in reversed(parts):
        for _ in range(round(minutes * 6)):
            whole: dict[str, Any] = {"at": at, "nodes": nodes, "load": 0.5, **fields}
            samples.append(Sample(**whole))
            at -= 10
    return samples[::-1]


HIGH: dict[str, Any] = {"load": 0.7}
LOW: dict[str, Any] = {"load": 0.2}
FAIR: dict[str, Any] = {"load": 0.5}


@pytest.mark.parametrize(
    ("history", "step", "cause"),
    [
        (seen((20, FAIR)), 0, "on target"),
        (seen((20, FAIR), (1, HIGH)), 0, "not for long"),
        (seen((20, FAIR), (2.2, HIGH)), 1, "above target"),
        (seen((20, HIGH), (0.2, FAIR), (1, HIGH)), 0, "not for long"),
        # An overloaded node may respond late.
        (seen((20, FAIR), (1, HIGH), (0.2, {"load": None}), (1, HIGH)), 1, "above target"),
        (seen((20, HIGH), nodes=5), 0, "at max"),
        (seen((20, LOW)), -1, "below target"),
        (seen((20, FAIR), (14, LOW)), 0, "not for long"),
        (seen((20, LOW), (0.2, {"load": None}), (10, LOW)), 0, "not for long"),
        (seen((20, LOW), nodes=3), 0, "at min"),
        # Three nodes would each have a load of 0.53, which is below the target but not by enough.
        (seen((20, {"load": 0.4})), 0, "on target"),
        (seen((20, HIGH), (0.2, {**HIGH, "unavailable": "n2 is down"})), 0, "member away"),
        (seen((20, LOW), (0.2, {**LOW, "unavailable": "n2 is suspect"})), 0, "member away"),
        (seen((20, {**LOW, "is_data_lost": True})), 0, "data lost"),
        (seen((20, {**LOW, "is_data_lost": True}), nodes=6), 0, "data lost"),
        (seen((20, HIGH), (0.2, {**HIGH, "change": "data move"})), 0, "change under way"),
        (seen((20, HIGH), (0.2, {**HIGH, "change": "data move"}), (4, HIGH)), 0, "pause"),
        (seen((20, HIGH), (0.2, {**HIGH, "change": "data move"}), (5.2, HIGH)), 1, "above target"),
        (seen((20, {**HIGH, "nodes": 3}), (4, HIGH)), 0, "pause"),
        (seen((4, HIGH)), 0, "pause"),
        (seen((20, HIGH), (0.2, {"load": None})), 0, "load unknown"),
        (seen((20, LOW), nodes=2), 1, "below min"),
        (seen((20, HIGH), nodes=6), -1, "above max"),
        (seen((20, {"load": 0.1, "disk": 0.8})), 1, "above target"),
        (seen((20, {"load": 0.1, "disk": 0.5})), 0, "on target"),
    ],
)
def test_each_case_has_the_expected_step_and_cause(history: list[Sample], step: int, cause: str) -> None:
    decision = decide(RULES, history, NOW)
    assert (decision.step, decision.cause) == (step, cause)


def test_reason_includes_the_figures() -> None:
    assert decide(RULES, seen((20, HIGH)), NOW).reason == "4 nodes are 70% busy; 5 needed for 60%"
    full = decide(RULES, seen((20, {"load": 0.1, "disk": 0.8})), NOW).reason
    assert full == "a disk is 80% full with 4 nodes; 5 needed for 70%"


@dataclass
class Week:
    """A cluster under ``traffic``, in units of one fully busy node. Rebalancing takes three minutes."""

    traffic: Callable[[float], float]
    is_down: Callable[[float], bool] = lambda now: False
    steps: list[tuple[float, int]] = field(default_factory=list)
    loads: list[tuple[float, float]] = field(default_factory=list)

    def run(self, seconds: float) -> None:
        noise, nodes, moving_until = Random(7), 3, 0.0
        history: list[Sample] = []
        for now in range(0, int(seconds), 30):
            load = min(1.0, self.traffic(now) * noise.uniform(0.95, 1.05) / (nodes - self.is_down(now)))
            self.loads.append((now, load))
            away, change = "n2 is down" * self.is_down(now), "data move" * (now < moving_until)
            history.append(Sample(at=now, nodes=nodes, load=load, unavailable=away, change=change))
            if len(history) > 40:
                del history[0]
            if step := decide(RULES, history, now).step:
                assert not away
                assert not change
                nodes += step
                assert RULES.min <= nodes <= RULES.max
                moving_until = now + 3 * MINUTE
                self.steps.append((now, step))


def waves(now: float) -> float:
    """Return the daily traffic, which keeps about one node busy at night and two and a quarter at noon."""
    return 1.6 - 0.65 * cos(2 * pi * now / DAY)


def test_simulated_week_meets_the_target_with_few_steps() -> None:
    spike, rise, death = 1 * DAY + 3 * HOUR, 3 * DAY + 9 * HOUR, 5 * DAY + 12 * HOUR

    def traffic(now: float) -> float:
        if spike <= now < spike + MINUTE:
            return 3.0
        return 2.7 if rise <= now < rise + 4 * HOUR else waves(now)

    week = Week(traffic, lambda now: death <= now < death + HOUR)
    week.run(7 * DAY)

    assert [sum(day * DAY <= at < (day + 1) * DAY for at, _ in week.steps) for day in range(7)] == [2, 2, 2, 4, 2, 2, 2]
    assert not [at for at, _ in week.steps if spike <= at < spike + HOUR], "a minute is no reason"
    assert not [at for at, _ in week.steps if death <= at < death + HOUR], "the others' data are not moved meanwhile"
    excused = [(spike, MINUTE), (rise, 20 * MINUTE), (death, HOUR)]
    above = [
        (at, load)
        for at, load in week.loads
        if load > 1.1 * RULES.target and not any(begin <= at <= begin + length for begin, length in excused)
    ]
    assert above == []


def test_steep_rise_scales_out_within_minutes() -> None:
    week = Week(lambda now: 1.5 if now < HOUR else 2.7)
    week.run(2 * HOUR)
    assert [step for _, step in week.steps] == [1, 1]
    first, second = (at - HOUR for at, _ in week.steps)
    assert first <= 3 * MINUTE
    assert second <= 13 * MINUTE
