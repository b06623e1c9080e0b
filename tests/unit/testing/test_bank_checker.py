"""The checker of the bank workload reports each kind of anomaly."""

import pytest

from kvbus.torture.checks.bank import Audit, Transfer, check_bank

APPLIED, ABSENT = {b"a": -5, b"b": 5, b"t": 5}, {b"t": None}
FRESH = Audit(2.0, {b"a": -5, b"b": 5}, {b"a": 7, b"b": 7})


@pytest.mark.parametrize(
    ("commits", "audit", "final", "reason"),
    [
        ([(1.0, 7), (1.5, 7)], FRESH, APPLIED, "1 transfers were applied once"),
        ([(1.0, 7)], FRESH._replace(balances={b"a": -5, b"b": 0}), APPLIED, "a read of all accounts returned"),
        ([(1.0, 7)], Audit(2.0, {b"a": 0, b"b": 0}, {b"a": 0, b"b": 0}), APPLIED, "missed t"),
        ([(1.0, 7)], FRESH, ABSENT, "it is lost"),
        ([(1.0, 7), (1.5, 9)], FRESH, APPLIED, "applied twice"),
        ([(1.0, 7)], FRESH, {b"a": -10, b"b": 10, b"t": 5}, "a holds -10"),
        ([], FRESH, APPLIED, "was rejected"),
        ([], FRESH, {}, "final read"),
    ],
)
def test_the_verdict_names_the_anomaly(commits, audit, final, reason):
    verdict = check_bank([Transfer(b"a", b"b", 5, b"t", commits)], [audit], final)
    assert reason in verdict.reason
    assert verdict.ok == ("applied once" in reason)
