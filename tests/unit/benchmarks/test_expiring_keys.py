"""The verdict of the benchmark of expiring keys."""

from collections import Counter

import pytest

from benchmarks.expiring_keys import Sample, checks


@pytest.mark.parametrize(
    ("lag", "stored", "failures", "reason"),
    [
        (lambda second: 20 + second % 10, 1000, {}, None),
        (lambda second: second // 50, 1000, {}, "mean lag"),
        (lambda second: 30 if 200 <= second < 400 else 5, 1000, {}, "mean lag"),
        (lambda second: 0, 980, {}, "980 of 1,000"),
        (lambda second: 0, 1000, {"Overloaded": 1}, "1 writes failed, Overloaded"),
    ],
)
def test_rate_is_sustainable_only_if_it_is_stored_without_failures_and_at_a_level_lag(lag, stored, failures, reason):
    samples = [Sample(second, lag(second), stored * second) for second in range(601)]
    failed = [check.text for check in checks(samples, 1000, Counter(failures)) if not check.passed]
    assert [reason in text for text in failed] == [True] * bool(reason)
