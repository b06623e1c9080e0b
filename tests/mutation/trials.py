"""The pytest plug-in that tries mutations.

A control run with all switches off records each test's CPU time and the mutations that it reaches. A trial then turns
one mutation on and runs the tests that reach it, the cheapest first.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import cache
from itertools import accumulate, groupby
from pathlib import Path

import pytest

from tests.mutation.forked_tests import Pass, run_until_failure
from tests.mutation.journal import Journal
from tests.mutation.operators import Mutation, Switches

QUICK_TEST_SECONDS = 1.5
"""The control run leaves out a test that needs more CPU time."""


class Trials:
    """Prints a line for each mutation that is not caught, and then the share that is caught."""

    def __init__(
        self, title: str, mutations: Sequence[Mutation], switches: Switches, journal: Journal, budget_seconds: float
    ) -> None:
        self._title, self._mutations, self._switches, self._journal = title, mutations, switches, journal
        self._budget_seconds = budget_seconds
        self._seconds: dict[pytest.Item, float] = {}
        self._reaching_tests: dict[str, list[pytest.Item]] = defaultdict(list)

    def pytest_sessionstart(self) -> None:
        """Make Hypothesis repeat the examples of the control run, and skip the shrinking of failures."""
        from hypothesis import Phase, settings

        phases = [Phase.explicit, Phase.generate]
        settings.register_profile("mutation", settings.get_profile("ci"), database=None, phases=phases)
        settings.load_profile("mutation")

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("some tests cannot be collected")
        for _, tests in groupby(session.items, key=lambda test: test.path):
            self._run_control(list(tests))
        left_out = len(session.items) - len(self._seconds)
        print(f"{self._title}: {len(self._seconds)} tests; {left_out} more are too slow or fail", flush=True)
        verdicts = Counter[str]()
        for mutation in self._mutations:
            verdict = self._verdict_on(mutation)
            verdicts[verdict] += 1
            if verdict != "caught":
                print(f"{verdict:9} {mutation.id}  {mutation.code[:120]}", flush=True)
        caught, total = verdicts.pop("caught", 0), len(self._mutations)
        others = "".join(f", {count} {verdict}" for verdict, count in sorted(verdicts.items()))
        print(f"{self._title}: {caught} of {total} caught ({caught / total:.0%}){others}", flush=True)
        return True

    def _run_control(self, tests: list[pytest.Item]) -> None:
        while remaining := [test for test in tests if self._journal.get(_version_of(test)) is None]:
            passes = run_until_failure(remaining, lambda test: QUICK_TEST_SECONDS, self._switches, None)
            for test, result in zip(remaining, passes, strict=False):
                self._journal.record(_version_of(test), result)
            # The other cases of a slow test are usually slow as well.
            unfinished = remaining[len(passes) :]
            for test in unfinished:
                if _function_of(test) == _function_of(unfinished[0]):
                    self._journal.record(_version_of(test), False)
        for test in tests:
            if recorded := self._journal.get(_version_of(test)):
                self._seconds[test], reached = Pass(*recorded)
                for mutation in reached:
                    self._reaching_tests[mutation].append(test)

    def _verdict_on(self, mutation: Mutation) -> str:
        tests = sorted(self._reaching_tests[mutation.id], key=self._seconds.__getitem__)
        if not tests:
            return "unreached"
        earlier = self._journal.get(mutation.id) or {}
        if earlier.get("caught_by") in map(_version_of, tests):
            return "caught"
        spent = accumulate(self._seconds[test] for test in tests)
        affordable = [test for test, seconds in zip(tests, spent, strict=True) if seconds <= self._budget_seconds]
        tried = _digest(" ".join(map(_version_of, affordable)).encode())
        if earlier.get("passed") != tried:
            failed = self._first_failure(affordable, mutation.id)
            if failed and self._first_failure([failed], None):
                # The test also fails without the mutation.
                return "undecided"
            if failed:
                self._journal.record(mutation.id, {"caught_by": _version_of(failed)})
                return "caught"
            self._journal.record(mutation.id, {"passed": tried})
        return "survived" if affordable == tests else "undecided"

    def _first_failure(self, tests: list[pytest.Item], mutation: str | None) -> pytest.Item | None:
        passes = run_until_failure(tests, lambda test: 2 + 5 * self._seconds[test], self._switches, mutation)
        return tests[len(passes)] if len(passes) < len(tests) else None


def _function_of(test: pytest.Item) -> str:
    return test.nodeid.partition("[")[0]


def _version_of(test: pytest.Item) -> str:
    """Return a name for a test that changes whenever its file does, so that the journal forgets its results."""
    return f"{test.nodeid} {_file_digest(test.path)}"


@cache
def _file_digest(path: Path) -> str:
    return _digest(path.read_bytes())


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]
