"""Workers for tests that control when an engine's background jobs run."""

from collections.abc import Callable
from copy import deepcopy
from functools import partial

from kvbus.ports.worker import keep_on


class HandWorker:
    """A :class:`~kvbus.ports.worker.Worker` that runs its next job only when :meth:`work` is called."""

    def __init__(self) -> None:
        self.jobs: list[Callable[[], object]] = []

    @property
    def give_way(self) -> Callable[[], object]:
        return keep_on

    def submit[Argument, Result](
        self, job: Callable[[Argument], Result], argument: Argument, done: Callable[[Result | Exception], object]
    ) -> None:
        self.jobs.append(partial(_do, job, argument, done))

    def close(self) -> None:
        self.jobs.clear()

    def work(self) -> bool:
        """Run the next job and report its outcome to its callback. Return whether there was a job."""
        if not self.jobs:
            return False
        self.jobs.pop(0)()
        return True

    def drain(self) -> None:
        """Run all queued jobs and their follow-up jobs."""
        while self.work():
            pass


def _do[Argument, Result](
    job: Callable[[Argument], Result], argument: Argument, done: Callable[[Result | Exception], object]
) -> None:
    outcome: Result | Exception
    try:
        outcome = job(argument)
    except Exception as error:
        outcome = error
    done(deepcopy(outcome))


NO_WORKER = HandWorker()
"""The worker for engines that never submit a job."""
