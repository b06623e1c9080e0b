"""Each condition of the overload checkers fails on its own."""

import pytest

from kvbus.torture.checks.overload import Garbage, Period, Sample, backlog, fairness, goodput, latency

FIRST, SECOND = Period(10.0, 11.0), Period(20.0, 21.0)


def samples(count, outcome="ok", seconds=0.1, period=FIRST):
    return [Sample(period.start - seconds, period.start, outcome)] * count


@pytest.mark.parametrize(
    ("completed", "passes"),
    [
        (samples(70) + samples(330, "failed"), True),
        (samples(69) + samples(331, "failed"), False),
        (samples(100) + samples(2, "unknown"), False),
        (samples(100) + samples(2, seconds=2.1), False),
        ([], False),
    ],
)
def test_goodput_needs_timely_replies_and_definite_refusals(completed, passes):
    assert goodput(completed, FIRST, capacity=100).passed is passes


def test_light_clients_must_be_served_promptly():
    assert fairness(samples(10), FIRST).passed
    for completed in ([], samples(10, seconds=1.5), samples(9) + samples(1, "failed")):
        assert not fairness(completed, FIRST).passed


def test_latency_must_return_to_normal_without_failures():
    recovered = samples(100, seconds=0.15, period=SECOND)
    assert latency(samples(100) + recovered, FIRST, SECOND).passed
    for later in ([], samples(100, seconds=0.6, period=SECOND), recovered + samples(1, "failed", period=SECOND)):
        assert not latency(samples(100) + later, FIRST, SECOND).passed


def test_garbage_must_be_collected_during_and_after_the_spike():
    before = Garbage(collected=100, backlog=0)
    assert backlog(before, Garbage(400, 300), [Garbage(500, 600), Garbage(1500, 100)]).passed
    assert not backlog(before, Garbage(110, 590), [Garbage(1600, 0)]).passed
    assert not backlog(before, Garbage(400, 300), [Garbage(500, 600), Garbage(1100, 500)]).passed
