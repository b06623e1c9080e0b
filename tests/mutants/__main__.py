"""``python -m tests.mutants [NAME...]`` injects each bug and reports which test, plan or seed detects it."""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from time import monotonic

from rich.console import Console
from rich.table import Table

from tests.mutants.catalogue import CATALOGUE
from tests.mutants.planting import Mutant
from tests.mutants.trial import Outcome
from tests.programs import run_program

SEEDS = 200


def try_out(mutant: Mutant) -> tuple[Outcome, float]:
    """Run one trial in a separate process, and return its outcome and its duration in seconds."""
    begun = monotonic()
    run = run_program(sys.executable, "-m", "tests.mutants.trial", mutant.name, str(SEEDS))
    if run.returncode:
        reason = run.stderr.strip().rpartition("\n")[2] or f"the trial exited with status {run.returncode}"
        return Outcome("", reason), monotonic() - begun
    return Outcome(*json.loads(run.stdout)), monotonic() - begun


def main() -> int:
    """Run the named mutants, or all of them, and return 1 if any mutant is not detected."""
    names = sys.argv[1:] or [each.name for each in CATALOGUE]
    chosen = [each for each in CATALOGUE if each.name in names]
    if len(chosen) < len(names):
        print(f"not in the catalogue: {', '.join({*names} - {each.name for each in chosen})}")
        return 2
    table, caught = Table("mutant", "what is wrong", "caught in", "by", "s", title="injected bugs"), 0
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for number, (mutant, (outcome, seconds)) in enumerate(zip(chosen, pool.map(try_out, chosen), strict=True), 1):
            caught += bool(outcome.caught_in)
            progress = f"caught in {outcome.caught_in}" if outcome.caught_in else f"NOT CAUGHT: {outcome.details}"
            print(f"{number} of {len(chosen)}: {mutant.name} {progress}", file=sys.stderr, flush=True)
            place = outcome.caught_in or "[red]NOT CAUGHT[/]"
            table.add_row(mutant.name, mutant.what, place, outcome.details, f"{seconds:.1f}")
    Console(width=140).print(table)
    print(f"{caught} of {len(chosen)} caught")
    return 0 if caught == len(chosen) else 1


if __name__ == "__main__":
    sys.exit(main())
