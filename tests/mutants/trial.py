"""One mutant's trial, in a process of its own: campaign seeds until one of them catches it."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout

import pytest

from kvbus.torture.campaign import Campaign, prepare
from kvbus.torture.run import run_plan
from tests.mutants.catalogue import CATALOGUE
from tests.mutants.planting import Mutant


def catch(mutant: Mutant, seeds: Sequence[int]) -> dict[str, object]:
    """Plant the bug; return the first seed at which a checker that counts sees it, and which; None where none does."""
    mutant.plant()
    if mutant.test:
        return _run_test(mutant)
    campaign = Campaign(mode=mutant.mode, seeds=seeds, theme=mutant.theme)
    for seed in seeds:
        failed = [each for each in run_plan(campaign.plan(seed)).failed() if each.checker in mutant.by]
        if failed:
            reason = failed[0].reason.strip().splitlines()[-1]
            return {"name": mutant.name, "seed": seed, "checkers": [each.checker for each in failed], "reason": reason}
    return {"name": mutant.name, "seed": None, "checkers": [], "reason": f"not within {len(seeds)} seeds"}


def _run_test(mutant: Mutant) -> dict[str, object]:
    # The pytest plugin's package is here already, unlike in other runs.
    quiet = ["-q", "-x", "-p", "no:cacheprovider", "-W", "ignore::pytest.PytestAssertRewriteWarning"]
    with redirect_stdout(sys.stderr):
        is_caught = pytest.main([*quiet, mutant.test]) == pytest.ExitCode.TESTS_FAILED
    checker = mutant.test.rpartition("::")[2]
    return {"name": mutant.name, "seed": 0 if is_caught else None, "checkers": [checker], "reason": "the test passes"}


def main() -> None:
    """Try the mutant that the first argument names, with as many seeds as the second one says."""
    prepare()
    mutant = next(each for each in CATALOGUE if each.name == sys.argv[1])
    found = catch(mutant, range(1, int(sys.argv[2]) + 1))
    print(json.dumps(found))


if __name__ == "__main__":
    main()
