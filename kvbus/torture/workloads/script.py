"""Scripts: generators that describe the sequential steps of a client in virtual time."""

from collections.abc import Callable, Generator
from functools import partial
from typing import cast

from kvbus.client.api.operation import Operation
from kvbus.client.replies import GetReply, Outcome, PutReply
from kvbus.sim.client import ClientShell
from kvbus.sim.timeline import Timeline

type Step = float | Operation | list[Operation] | Script
type Script = Generator[Step, Outcome | None]
type Reading = Generator[Step, Outcome | None, GetReply | None]
type Writing = Generator[Step, Outcome | None, PutReply | None]


class ScriptOperation(Operation):
    """An operation whose outcome resumes a script."""

    __slots__ = ("resume",)

    resume: Callable[[Outcome], None]

    def settle(self, outcome: Outcome) -> None:
        """Resume the waiting script."""
        self.resume(outcome)


class Runner:
    """Runs a script on one client.

    A script can yield:

    - A number of seconds to sleep.
    - An operation. The script resumes with the outcome.
    - A list of operations, which run concurrently. The script resumes with the list of their outcomes.
    - Another script, which then runs concurrently.
    """

    def __init__(self, timeline: Timeline, shell: ClientShell, script: Script) -> None:
        self._timeline = timeline
        self._shell = shell
        self._script = script
        self._resume(None)

    def _resume(self, outcome: Outcome | None) -> None:
        try:
            step = self._script.send(outcome)
        except StopIteration:
            return
        if isinstance(step, Operation):
            cast("ScriptOperation", step).resume = self._resume
            self._shell.submit(step)
        elif isinstance(step, list):
            self._run_together(step)
        elif isinstance(step, Generator):
            Runner(self._timeline, self._shell, step)
            self._resume(None)
        else:
            self._timeline.at(self._timeline.now + step, lambda: self._resume(None))

    def _run_together(self, operations: list[Operation]) -> None:
        outcomes: dict[int, Outcome] = {}

        def settle(index: int, outcome: Outcome) -> None:
            outcomes[index] = outcome
            if len(outcomes) == len(operations):
                self._resume(cast("Outcome", [outcomes[each] for each in range(len(operations))]))

        for index, operation in enumerate(operations):
            cast("ScriptOperation", operation).resume = partial(settle, index)
            self._shell.submit(operation)
