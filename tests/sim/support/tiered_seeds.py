"""``python -m tests.sim.support.tiered_seeds FIRST LAST`` counts the swarm seeds that reach tiered compactions."""

import sys
from collections import Counter
from unittest.mock import patch

from kvbus.torture.campaign import prepare
from kvbus.torture.plan import Plan
from kvbus.torture.run import Result, run_plan
from kvbus.torture.swarm.draw import draw_swarm_plan
from kvbus_storage.lsm.maintenance import Maintenance


def run_and_count(plan: Plan) -> tuple[Result, Counter[str]]:
    """Run a plan, and count the tiered compactions that its nodes start, by their kind."""
    original, merges = Maintenance._pick, Counter[str]()

    def pick(self):
        if (compaction := original(self)) is not None and compaction.is_tiered:
            merges["into the base" if compaction.output_level else "within level 0"] += 1
        return compaction

    with patch.object(Maintenance, "_pick", pick):
        return run_plan(plan), merges


def main() -> None:
    prepare()
    seeds, reached, failures = range(int(sys.argv[1]), int(sys.argv[2]) + 1), 0, 0
    for seed in seeds:
        result, merges = run_and_count(draw_swarm_plan(seed))
        failed = [verdict.checker for verdict in result.failed()]
        print(f"seed {seed}: {f'FAILED {failed}' if failed else 'passed'}, merges {dict(merges)}", flush=True)
        reached += bool(merges)
        failures += bool(failed)
    print(f"{reached} of {len(seeds)} seeds reached the tiers, and {failures} failed.")
    sys.exit(failures > 0)


if __name__ == "__main__":
    main()
