"""The trial of one mutant. It needs a process of its own, because an injected bug cannot be removed."""

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import redirect_stdout
from typing import NamedTuple

import pytest

from kvbus.torture.campaign import Campaign, prepare
from kvbus.torture.plan import Plan, read_plan
from kvbus.torture.run import run_plan
from tests.mutants.catalogue import CATALOGUE
from tests.mutants.planting import OWN_ERRORS, Mutant


class Outcome(NamedTuple):
    """``caught_in`` names the run that has detected the mutant, or is empty. ``details`` names the reason."""

    caught_in: str
    details: str


def catch(mutant: Mutant, seeds: Sequence[int]) -> Outcome:
    """Inject the bug, and run its test, or its plan and then the seeds, until one of them detects the bug."""
    mutant.plant()
    outcome = _run_test(mutant) if mutant.test else _run_plans(mutant, seeds)
    return Outcome("", f"the mutant is broken: {OWN_ERRORS[0]}") if OWN_ERRORS else outcome


def _run_test(mutant: Mutant) -> Outcome:
    # The package of the pytest plug-in is already imported here, so pytest warns that it cannot rewrite its asserts.
    quiet = ["-q", "-x", "-p", "no:cacheprovider", "-W", "ignore::pytest.PytestAssertRewriteWarning"]
    with redirect_stdout(sys.stderr):
        status = pytest.main([*quiet, mutant.test])
    if status == pytest.ExitCode.TESTS_FAILED:
        return Outcome("test", mutant.test.rpartition("::")[2])
    return Outcome("", "the test passes" if status == pytest.ExitCode.OK else "the test cannot be run")


def _run_plans(mutant: Mutant, seeds: Sequence[int]) -> Outcome:
    for name, plan in _plans(mutant, seeds):
        checkers = [each.checker for each in run_plan(plan).failed() if each.checker in mutant.by]
        if checkers or OWN_ERRORS:
            return Outcome(name, ", ".join(checkers))
    return Outcome("", f"not within {len(seeds)} seeds")


def _plans(mutant: Mutant, seeds: Sequence[int]) -> Iterator[tuple[str, Plan]]:
    if mutant.plan.exists():
        yield "plan", read_plan(mutant.plan.read_text(encoding="utf-8"))
    campaign = Campaign(mode=mutant.mode, seeds=seeds, theme=mutant.theme)
    yield from ((f"seed {seed}", campaign.plan(seed)) for seed in seeds)


def main() -> None:
    """Run the mutant named by the first argument with the number of seeds given by the second argument."""
    prepare()
    mutant = next(each for each in CATALOGUE if each.name == sys.argv[1])
    print(json.dumps(catch(mutant, range(1, int(sys.argv[2]) + 1))))


if __name__ == "__main__":
    main()
