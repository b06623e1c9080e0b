"""Every plan in ``plans/`` exposed a bug once, and is named after the situation that it creates.

The plans of the mutants run too, because a plan that fails without its mutant would seem to catch it.
"""

import pytest

from kvbus.torture.plan import read_plan
from kvbus.torture.run import run_plan
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.tier("nightly")


PLANS = sorted(path for folder in ("sim", "mutants") for path in (CHECKOUT / "tests" / folder / "plans").glob("*.json"))


@pytest.mark.parametrize("path", PLANS, ids=lambda path: path.stem)
def test_a_plan_that_once_failed_passes(path):
    result = run_plan(read_plan(path.read_text(encoding="utf-8")))
    assert [f"{verdict.checker}: {verdict.reason}" for verdict in result.failed()] == []
    assert result.operations > 0
