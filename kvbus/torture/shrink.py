"""The shrinker, which reduces the faults, duration and load of a plan while the same checker still fails."""

from collections.abc import Callable
from dataclasses import replace

from kvbus.torture.plan import Fault, Plan
from kvbus.torture.run import run_plan

_SHORTEST_SECONDS = 1.0

StillFails = Callable[[Plan], bool]


def shrink(plan: Plan, still_fails: StillFails, *, max_runs: int = 200) -> tuple[Plan, int]:
    """Return the smallest failing plan that was found in at most ``max_runs`` runs, and the number of runs made.

    Faults are removed first, in ever smaller groups (delta debugging: Zeller and Hildebrandt, 2002). The duration and
    the load are reduced next.
    """
    search = _Search(still_fails, max_runs)
    best = plan
    while True:
        before = best
        best = search.remove_faults(best)
        best = search.reduce_load(best)
        if best == before or not search.remaining_runs:
            return best, max_runs - search.remaining_runs


def fails_checker(checker: str) -> StillFails:
    """Return a predicate that runs a plan and reports whether ``checker`` still fails."""
    return lambda plan: any(verdict.checker == checker and not verdict.passed for verdict in run_plan(plan).verdicts)


class _Search:
    """A search with a budget of runs. Once the budget is exhausted, every candidate counts as passing."""

    def __init__(self, still_fails: StillFails, max_runs: int) -> None:
        self._still_fails = still_fails
        self.remaining_runs = max_runs

    def remove_faults(self, plan: Plan) -> Plan:
        """Remove consecutive groups of faults while the plan still fails, and halve the group size after each pass."""
        size = len(plan.faults)
        while size:
            start = 0
            while start < len(plan.faults):
                faults: tuple[Fault, ...] = plan.faults[:start] + plan.faults[start + size :]
                shorter = replace(plan, faults=faults)
                if self._fails(shorter):
                    plan = shorter
                else:
                    start += size
            size //= 2
        return plan

    def reduce_load(self, plan: Plan) -> Plan:
        """Halve the duration while the plan still fails, and then try fewer keys and a lower rate."""
        while plan.seconds / 2 >= _SHORTEST_SECONDS:
            seconds = plan.seconds / 2
            shorter = replace(plan, seconds=seconds, faults=tuple(each for each in plan.faults if each.at <= seconds))
            if not self._fails(shorter):
                break
            plan = shorter
        for smaller in (replace(plan, keys=1), replace(plan, rate=plan.rate / 4)):
            if smaller != plan and smaller.keys <= plan.keys and smaller.rate >= 1 and self._fails(smaller):
                plan = smaller
        return plan

    def _fails(self, plan: Plan) -> bool:
        if not self.remaining_runs:
            return False
        self.remaining_runs -= 1
        return self._still_fails(plan)
