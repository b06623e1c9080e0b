"""``kvbus check`` notes different access rules at once, and fails if they outlast a rollout."""

import pytest

from kvbus.cli.status.findings import _access_problems, access_warnings
from kvbus.cli.status.survey import NodeReport, Survey

ADVICE = "; copy the current clients.toml to all members"


@pytest.mark.parametrize(
    ("rules", "where", "is_problem"),
    [
        ([(1, 5), (1, 9000), None], None, False),
        ([(1, 9000), (2, 600), (1, 9000)], "n2 differ from those of n1 and n3", False),
        ([(1, 9000), (2, 601), (2, 5)], "n2 and n3 differ from those of n1", True),
        ([(1, 9000), (2, 700), (3, 5)], "n3 differ from those of n2, and from those of n1", True),
    ],
)
def test_difference_is_a_warning_until_it_has_outlasted_a_rollout(rules, where, is_problem):
    reports = {
        f"n{number}": NodeReport(
            stats=dict(zip(("access_rules_digest", "access_rules_age_seconds"), each or (), strict=False))
        )
        for number, each in enumerate(rules, 1)
    }
    survey = Survey("n1", {}, {}, [], reports, {})
    messages = [] if where is None else [f"the access rules of {where}{ADVICE}"]
    reported = [each.message for each in _access_problems(survey)], access_warnings(survey)
    assert reported == ((messages, []) if is_problem else ([], messages))
