"""The trial of one mutant. It runs campaign seeds in a separate process until a seed detects the mutant."""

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
    """Inject the bug, and return the first seed that detects it and the checkers that failed.

    Only the checkers in ``mutant.by`` count. The seed is None if the bug is not detected.
    """
    mutant.plant()
    if mutant.test:
        return _run_test(mutant)
    campaign = Campaign(mode=mutant.mode, seeds=seeds, theme=mutant.theme)
    for seed in dict.fromkeys([mutant.first_seed, *seeds]):
        failed = [each for each in run_plan(campaign.plan(seed)).failed() if each.checker in mutant.by]
        if failed:
            reason = failed[0].reason.strip().splitlines()[-1]
            return {"name": mutant.name, "seed": seed, "checkers": [each.checker for each in failed], "reason": reason}
    return {"name": mutant.name, "seed": None, "checkers": [], "reason": f"not within {len(seeds)} seeds"}


def _run_test(mutant: Mutant) -> dict[str, object]:
    # The package of the pytest plug-in is already imported here, so pytest warns that it cannot rewrite its asserts.
    quiet = ["-q", "-x", "-p", "no:cacheprovider", "-W", "ignore::pytest.PytestAssertRewriteWarning"]
    with redirect_stdout(sys.stderr):
        is_caught = pytest.main([*quiet, mutant.test]) == pytest.ExitCode.TESTS_FAILED
    checker = mutant.test.rpartition("::")[2]
    return {"name": mutant.name, "seed": 0 if is_caught else None, "checkers": [checker], "reason": "the test passes"}


def main() -> None:
    """Run the mutant named by the first argument with the number of seeds given by the second argument."""
    prepare()
    mutant = next(each for each in CATALOGUE if each.name == sys.argv[1])
    found = catch(mutant, range(1, int(sys.argv[2]) + 1))
    print(json.dumps(found))


if __name__ == "__main__":
    main()
