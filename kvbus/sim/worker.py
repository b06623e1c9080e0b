"""The background worker of a simulated node. Jobs run on the same thread and complete after a virtual delay."""

from collections import deque
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from random import Random

from kvbus.errors import WorkerDied
from kvbus.ports.worker import keep_on
from kvbus.sim.timeline import Timeline

_JOB_SECONDS = (0.01, 0.5)


class InlineWorker:
    """A simulated implementation of :class:`~kvbus.ports.worker.Worker`.

    ``deliver`` runs a callback between two steps of the node. A job runs entirely at its completion time, so it leaves
    nothing behind if the worker dies earlier. ``slowdown`` multiplies the duration of the jobs that are submitted next.
    """

    def __init__(
        self,
        timeline: Timeline,
        rng: Random,
        deliver: Callable[[Callable[[], object]], object] = lambda callback: callback(),
    ) -> None:
        self._timeline = timeline
        self._rng = rng
        self._deliver = deliver
        self.slowdown = 1.0
        self._free_at = 0.0
        self._run_token = object()
        self._jobs: deque[Callable[[], object]] = deque()
        self._closed = False
        # While the disk is stalled, this holds the jobs whose completion is overdue.
        self._stalled_jobs: list[Callable[[], object]] | None = None

    @property
    def give_way(self) -> Callable[[], object]:
        """A callable that does nothing. A real job calls it to yield the CPU, which a simulated job need not do."""
        return keep_on

    def submit[Argument, Result](
        self, job: Callable[[Argument], Result], argument: Argument, done: Callable[[Result | Exception], object]
    ) -> None:
        """Queue ``job(argument)`` behind the earlier jobs, and pass its result or exception to ``done``."""
        self._free_at = max(self._free_at, self._timeline.now) + self._rng.uniform(*_JOB_SECONDS) * self.slowdown
        self._jobs.append(lambda: done(job(argument)))
        self._timeline.at(self._free_at, partial(self._run, self._run_token, job, argument, done))

    def set_stalled(self, is_stalled: bool) -> None:
        """Stop or resume the completion of jobs, each of which needs an fsync."""
        overdue = self._stalled_jobs or []
        self._stalled_jobs = overdue if is_stalled else None
        for run in () if is_stalled else overdue:
            run()

    def kill(self) -> None:
        """Kill the worker. Unfinished jobs are lost, and their callbacks receive ``WorkerDied``."""
        self._run_token, self._free_at = object(), self._timeline.now
        self._jobs.clear()

    def finish(self) -> None:
        """Run all queued jobs and their callbacks immediately, so that a simulated crash can interrupt them."""
        while self._jobs:
            self._jobs.popleft()()

    def close(self) -> None:
        """Shut the worker down. Queued jobs no longer run."""
        self._closed = True

    def _run[Argument, Result](
        self,
        run_token: object,
        job: Callable[[Argument], Result],
        argument: Argument,
        done: Callable[[Result | Exception], object],
    ) -> None:
        if self._closed:
            return
        if self._stalled_jobs is not None:
            self._stalled_jobs.append(partial(self._run, run_token, job, argument, done))
            return
        if run_token is self._run_token:
            self._jobs.popleft()
        outcome: Result | Exception
        try:
            outcome = (
                job(argument) if run_token is self._run_token else WorkerDied("the worker died in the middle of a job")
            )
        except Exception as error:
            outcome = error
        # Copy the outcome, because a real worker is a separate process and can return only copies.
        self._deliver(partial(done, deepcopy(outcome)))
