"""A run of a saved plan with another seed is late only if every call has succeeded within five seconds."""

from math import inf

import pytest

from kvbus.testing.verdict import Verdict
from kvbus.torture.liveness.clients import Attempt
from tests.sim.support import plan_seeds


def call(seconds, error=""):
    return Attempt("clients", "default", b"key", 10.0, 10.0 + seconds, error, "put").describe()


@pytest.mark.parametrize(
    ("lines", "outcome"),
    [
        ([], "passed"),
        ([call(1.5), call(4.9), "not checked, grace_period: 3"], "late"),
        ([call(1.5), call(5.1)], "failed"),
        ([call(1.5), call(inf)], "failed"),
        ([call(1.5), call(0.1, "timeout")], "failed"),
        ([call(1.5, "degraded")], "failed"),
        (["n1 is not ready at 12.000 s: rebuilding"], "failed"),
    ],
)
def test_only_late_successes_are_no_failure(lines, outcome):
    verdicts = (
        [Verdict(checker="clients", ok=False, judged=9, reason=lines[0], details=tuple(lines[1:]))] if lines else []
    )
    assert plan_seeds.outcome_of(plan_seeds.problems_of(verdicts)) == outcome
