"""A storage worker that needs no event loop. The benchmark polls it for results between commits."""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from multiprocessing import get_context

from kvbus.errors import WorkerDied
from kvbus.runtime.cpu_yield import CpuYield
from kvbus.runtime.process_worker import init_worker_process, run_off_disk_cpus

_START_SECONDS = 60.0


class PolledWorker:
    """A single-process :class:`~kvbus.ports.worker.Worker`. Unlike a node's worker, it starts before the first job."""

    def __init__(self, folder: str) -> None:
        self._pool = ProcessPoolExecutor(1, mp_context=get_context("spawn"), initializer=init_worker_process)
        self._folder = folder
        self._pool.submit(int).result(_START_SECONDS)
        self._running = 0
        # One callback per finished job, which delivers the job's result.
        self._finished: deque[Callable[[], object]] = deque()

    @property
    def is_busy(self) -> bool:
        """Whether a job is running or queued, or has a result that has not been polled yet."""
        return self._running > 0

    @property
    def give_way(self) -> CpuYield:
        """The function that a job calls between small units of work to yield the CPU (see the port)."""
        return CpuYield()

    def submit[Argument, Result](
        self, job: Callable[[Argument], Result], argument: Argument, done: Callable[[Result | Exception], object]
    ) -> None:
        """Run ``job(argument)`` in the worker process. A later :meth:`poll` calls ``done``."""
        self._running += 1
        self._pool.submit(run_off_disk_cpus, self._folder, job, argument).add_done_callback(
            lambda future: self._finished.append(partial(_deliver_result, future, done))
        )

    def poll(self) -> None:
        """Deliver the results of all finished jobs."""
        while self._finished:
            self._running -= 1
            self._finished.popleft()()

    def process_ids(self) -> list[int]:
        """Return the worker's process id."""
        return list(self._pool._processes)

    def close(self) -> None:
        """Kill the worker process, even if it is running a job."""
        processes = list(self._pool._processes.values())
        self._pool.shutdown(wait=False, cancel_futures=True)
        for process in processes:
            process.kill()
            process.join()


def _deliver_result[Result](future: Future[Result], done: Callable[[Result | Exception], object]) -> None:
    error = future.exception()
    if isinstance(error, BrokenProcessPool):
        raise WorkerDied("the worker process died in the middle of a job") from error
    done(error if isinstance(error, Exception) else future.result())
