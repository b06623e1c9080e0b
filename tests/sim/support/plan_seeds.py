"""``python -m tests.sim.support.plan_seeds SEEDS [PLAN...]`` runs saved plans with other seeds and counts failures.

A plan keeps its faults, but any change of the code moves its timing. Its saved seed may then miss the situation that it
was saved for. ``SEEDS`` is a list such as ``1-20`` or ``4,17``. Without ``PLAN``, all saved plans run.

A run is *late* if its only flaw is that calls of a liveness plan succeeded after more than the promised second. Such a
run is reported, but only a failed run makes the command exit with status 1.
"""

import re
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from kvbus.testing.verdict import Verdict
from kvbus.torture.campaign import parse_seeds, prepare
from kvbus.torture.plan import read_plan
from kvbus.torture.run import run_plan
from tests.tidy.tree import CHECKOUT

SAVED_PLANS = sorted((CHECKOUT / "tests" / "sim" / "plans").glob("*.json"))
_LATE_SECONDS = 5.0


def problems_of(verdicts: Sequence[Verdict]) -> list[str]:
    """Return the problems that the failed ``verdicts`` of a run describe, with the late successes last."""
    lines = [(each.checker, line) for each in verdicts for line in (each.reason, *each.details)]
    return sorted((f"{name}: {line}" for name, line in lines if not line.startswith("not checked,")), key=_is_late)


def outcome_of(problems: Sequence[str]) -> str:
    """Return ``passed``, ``late`` or ``failed`` for a run with these problems."""
    return "passed" if not problems else "late" if all(map(_is_late, problems)) else "failed"


def _is_late(problem: str) -> bool:
    duration = re.search(r" s: it took ([\d.]+) s$", problem)
    return duration is not None and float(duration[1]) <= _LATE_SECONDS


def main(seeds: str, *paths: str) -> int:
    """Run each plan with each seed, and return the exit status."""
    total = Counter[str]()
    for path in [*map(Path, paths)] or SAVED_PLANS:
        plan, outcomes = read_plan(path.read_text(encoding="utf-8")), Counter[str]()
        for seed in parse_seeds(seeds):
            problems = problems_of(run_plan(replace(plan, seed=seed)).failed())
            outcomes[outcome_of(problems)] += 1
            if problems:
                print(f"{path.stem}, seed {seed}, {outcome_of(problems)}: {problems[0]}", flush=True)
        print(f"{path.stem}: {_summary(outcomes)}", flush=True)
        total += outcomes
    print(f"seeds {seeds}: {_summary(total)}")
    return 1 if total["failed"] else 0


def _summary(outcomes: Counter[str]) -> str:
    return f"{outcomes['failed']} failed and {outcomes['late']} late of {outcomes.total()}"


if __name__ == "__main__":
    prepare()
    sys.exit(main(*sys.argv[1:]) if sys.argv[1:] else __doc__)
