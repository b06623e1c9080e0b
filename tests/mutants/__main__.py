"""The mutation test runner, ``python -m tests.mutants``. It injects each bug and reports which seed detects it."""

from __future__ import annotations

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from time import monotonic

from rich.console import Console
from rich.table import Table

from tests.mutants.catalogue import CATALOGUE
from tests.mutants.planting import Mutant
from tests.programs import run_program

SEEDS = 200


@dataclass(frozen=True, slots=True)
class Trial:
    """The result for one mutant. ``seed`` is None if the mutant was not detected."""

    seed: int | None
    by: str
    seconds: float


def try_out(mutant: Mutant) -> Trial:
    """Run one trial in a separate process, because an injected bug cannot be removed."""
    begun = monotonic()
    command = [sys.executable, "-m", "tests.mutants.trial", mutant.name, str(SEEDS)]
    run = run_program(*command)
    if run.returncode:
        reason = run.stderr.strip().rpartition("\n")[2] or f"the trial exited with status {run.returncode}"
        return Trial(None, reason, monotonic() - begun)
    found = json.loads(run.stdout)
    by = found["reason"] if found["seed"] is None else ", ".join(found["checkers"])
    return Trial(found["seed"], by, monotonic() - begun)


def main() -> int:
    """Run the named mutants, or all of them, and return 1 if any mutant is not detected."""
    names = sys.argv[1:] or [each.name for each in CATALOGUE]
    chosen = [each for each in CATALOGUE if each.name in names]
    if len(chosen) < len(names):
        print(f"not in the catalogue: {', '.join({*names} - {each.name for each in chosen})}")
        return 2
    table = Table("mutant", "what is wrong", "caught", "at seed", "by", "s", title=f"planted bugs, {SEEDS} seeds each")
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        trials: list[Trial] = []
        for mutant, trial in zip(chosen, pool.map(try_out, chosen), strict=True):
            trials.append(trial)
            outcome = f"NOT CAUGHT: {trial.by}" if trial.seed is None else "caught"
            print(f"{len(trials)} of {len(chosen)}: {mutant.name} {outcome}", file=sys.stderr, flush=True)
    for mutant, trial in zip(chosen, trials, strict=True):
        word = "[red]NOT CAUGHT[/]" if trial.seed is None else "caught"
        table.add_row(mutant.name, mutant.what, word, str(trial.seed or ""), trial.by, f"{trial.seconds:.1f}")
    Console(width=140).print(table)
    caught = sum(1 for trial in trials if trial.seed is not None)
    print(f"{caught} of {len(chosen)} caught")
    return 0 if caught == len(chosen) else 1


if __name__ == "__main__":
    sys.exit(main())
