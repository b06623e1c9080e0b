"""Probation grows with each failure and shrinks while a member works, and bad links are blamed on the right end."""

import pytest

from kvbus.core.health.probation import Probation, culprits


def outage(probation, at, seconds=3.0):
    """Return the length of the probation after an outage."""
    probation.record_failure(at)
    probation.record_failure(at + seconds / 2)
    probation.record_recovery(at + seconds)
    probation.record_recovery(at + seconds + 1)
    return probation.until - (at + seconds)


def test_probation_doubles_with_each_outage_up_to_four_minutes():
    probation = Probation()
    assert [outage(probation, 8.0 * number) for number in range(6)] == [40, 80, 160, 240, 240, 240]


def test_long_outage_does_not_use_up_the_probation():
    assert outage(Probation(), 0.0, seconds=3600.0) == 40


@pytest.mark.parametrize(("worked_seconds", "expected"), [(299, 240), (301, 160), (601, 80), (86_400, 40)])
def test_failures_are_forgotten_while_the_member_works(worked_seconds, expected):
    probation = Probation()
    for number in range(3):
        outage(probation, 8.0 * number)
    assert probation.is_repeated(probation.until - 1)
    assert not probation.is_repeated(probation.until)
    assert outage(probation, probation.until + worked_seconds) == expected


@pytest.mark.parametrize(
    ("complaints", "expected"),
    [
        pytest.param({"a": ["b", "c"], "b": ["a"], "c": ["a"]}, ["a"], id="flapping link"),
        pytest.param({"a": ["b", "c"], "b": ["a"], "c": []}, ["a"], id="an observer has restarted"),
        pytest.param({"a": [], "b": ["a"], "c": []}, [], id="one complaint"),
        pytest.param({"a": ["b", "c"], "b": [], "c": []}, [], id="only its own complaints"),
        pytest.param({"a": [], "b": ["a"]}, ["a"], id="two members"),
        pytest.param({"a": ["b"], "b": ["a"], "c": []}, [], id="one link"),
        pytest.param({"a": ["b", "c"], "b": ["a", "c"], "c": ["a", "b"]}, [], id="the whole network"),
    ],
)
def test_bad_links_are_blamed_on_the_end_that_has_more_of_them(complaints, expected):
    assert culprits(complaints) == expected
