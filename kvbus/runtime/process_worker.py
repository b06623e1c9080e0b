"""The node's background worker: a single child process that starts when the first job is submitted."""

import asyncio
import gc
import os
import sys
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from multiprocessing import get_context, resource_tracker
from pathlib import Path

from kvbus.errors import WorkerDied
from kvbus.runtime.cpu_yield import CpuYield
from kvbus.runtime.disk.interrupt_affinity import avoid_disk_cpus
from kvbus.runtime.memory import tune_allocator
from kvbus.runtime.standard_error import detach_standard_error
from kvbus.system.child_process import exit_with_parent

_STDERR = 2
_NICE = 5
_GC_THRESHOLD = 50_000


def init_worker_process() -> None:
    """Lower the worker process's priority, make it ignore stop signals, and make it exit when the node exits."""
    exit_with_parent()
    detach_standard_error()
    os.nice(_NICE)
    tune_allocator()
    # Jobs create many objects but no reference cycles. With the default threshold, garbage collection takes a sixth of
    # a job's time.
    gc.freeze()
    gc.set_threshold(_GC_THRESHOLD)


def run_off_disk_cpus[Argument, Result](folder: str, job: Callable[[Argument], Result], argument: Argument) -> Result:
    """Run a job that writes to ``folder``, on CPUs where it does not delay the node's fsyncs."""
    avoid_disk_cpus(folder)
    return job(argument)


def _silence_tracker() -> None:
    """Start multiprocessing's resource tracker with stderr discarded. Do nothing if it is already running.

    The tracker cleans up after a killed node. The tracker's warnings must stay out of the log, where every line is
    JSON.
    """
    if sys.stderr is None:
        return
    with Path(os.devnull).open("wb") as devnull:
        saved_stderr = os.dup(_STDERR)
        try:
            os.dup2(devnull.fileno(), _STDERR)
            resource_tracker.ensure_running()
        finally:
            os.dup2(saved_stderr, _STDERR)
            os.close(saved_stderr)


class ProcessWorker:
    """A :class:`~kvbus.ports.worker.Worker` for the running asyncio loop.

    The process is spawned rather than forked, so it inherits no socket, lock or thread from the node. If it dies, the
    next job starts a new one. ``folder`` is the directory that jobs write to.
    """

    def __init__(self, folder: str = ".") -> None:
        self._folder = folder
        self._loop = asyncio.get_running_loop()
        self._pool: ProcessPoolExecutor | None = None
        self._closed = False

    @property
    def give_way(self) -> CpuYield:
        return CpuYield()

    def submit[Argument, Result](
        self, job: Callable[[Argument], Result], argument: Argument, done: Callable[[Result | Exception], object]
    ) -> None:
        try:
            if self._pool is None:
                _silence_tracker()
                self._pool = ProcessPoolExecutor(1, mp_context=get_context("spawn"), initializer=init_worker_process)
            pool = self._pool
            future = pool.submit(run_off_disk_cpus, self._folder, job, argument)
        except (BrokenProcessPool, OSError) as error:
            # Discard the pool. If its process failed to start, the pool would keep this job and run it along with the
            # next job.
            self._pool = None
            self._loop.call_soon(self._finish, done, WorkerDied(f"the worker process is unavailable: {error}"))
            return
        future.add_done_callback(partial(self._on_job_done, pool, done))

    def close(self) -> None:
        """Kill the process, which aborts any running job."""
        self._closed = True
        if self._pool is not None:
            # The pool's own shutdown would let the running job finish, which would delay the node's exit.
            processes = list(self._pool._processes.values())
            self._pool.shutdown(wait=False, cancel_futures=True)
            for process in processes:
                process.kill()
            self._pool = None

    def _on_job_done[Result](
        self, pool: ProcessPoolExecutor, done: Callable[[Result | Exception], object], future: Future[Result]
    ) -> None:
        """Pass a job's outcome from the pool's thread to the event loop."""
        if future.cancelled() or self._closed:
            return
        error = future.exception()
        outcome: Result | Exception
        if isinstance(error, BrokenProcessPool):
            outcome = WorkerDied("the worker process died in the middle of a job")
            self._loop.call_soon_threadsafe(self._discard_pool, pool)
        elif error is not None:
            # A BaseException such as SystemExit is reported as if the process had died.
            outcome = error if isinstance(error, Exception) else WorkerDied(f"a job was aborted by {error!r}")
        else:
            outcome = future.result()
        self._loop.call_soon_threadsafe(self._finish, done, outcome)

    def _discard_pool(self, pool: ProcessPoolExecutor) -> None:
        if self._pool is pool:
            self._pool = None

    def _finish[Result](self, done: Callable[[Result | Exception], object], outcome: Result | Exception) -> None:
        if not self._closed:
            done(outcome)
