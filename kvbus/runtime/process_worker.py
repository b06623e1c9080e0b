"""The worker of a real node: one process beside it, started at the first job."""

from __future__ import annotations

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
from kvbus.ports.worker import Argument, Result
from kvbus.runtime.cpu_yield import CpuYield
from kvbus.runtime.disk.interrupt_affinity import keep_off_disk_processors
from kvbus.runtime.standard_error import detach_standard_error
from kvbus.system.child_process import serve_parent

_STDERR = 2
_NICE = 5
_YOUNG_OBJECTS = 50_000


def settle_in() -> None:
    """Prepare the worker's process: it gives way to the node, leaves stop signals to it, and ends with it."""
    serve_parent()
    detach_standard_error()
    os.nice(_NICE)
    # A job makes many objects without a cycle among them; the search for one took a sixth of its time.
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS)


def do_off_disk_processors(folder: str, job: Callable[[Argument], Result], argument: Argument) -> Result:
    """Do a job that writes to ``folder`` where it does not hold up the node's syncs."""
    keep_off_disk_processors(folder)
    return job(argument)


def _silence_tracker() -> None:
    """Start what tidies up after a killed node, if it does not run, with nowhere to complain: a log line is JSON."""
    if sys.stderr is None:
        return
    with Path(os.devnull).open("wb") as nowhere:
        own = os.dup(_STDERR)
        try:
            os.dup2(nowhere.fileno(), _STDERR)
            resource_tracker.ensure_running()
        finally:
            os.dup2(own, _STDERR)
            os.close(own)


class ProcessWorker:
    """A :class:`~kvbus.ports.worker.Worker` for the running asyncio loop.

    The process is spawned, not forked: it inherits no socket, lock or thread of the node. After its death the next job
    starts another one. ``folder`` is where its jobs will write.
    """

    def __init__(self, folder: str = ".") -> None:
        self._folder = folder
        self._loop = asyncio.get_running_loop()
        self._pool: ProcessPoolExecutor | None = None
        self._closed = False

    @property
    def give_way(self) -> CpuYield:
        """What a job is to call between two small parts of its work (see the port)."""
        return CpuYield()

    def submit(
        self, job: Callable[[Argument], Result], argument: Argument, done: Callable[[Result | Exception], object]
    ) -> None:
        """Do ``job(argument)`` in the process (see the port)."""
        try:
            if self._pool is None:
                _silence_tracker()
                self._pool = ProcessPoolExecutor(1, mp_context=get_context("spawn"), initializer=settle_in)
            pool = self._pool
            future = pool.submit(do_off_disk_processors, self._folder, job, argument)
        except (BrokenProcessPool, OSError) as error:
            # A pool whose process could not be started would keep the job, and do it beside the next one.
            self._pool = None
            self._loop.call_soon(self._finish, done, WorkerDied(f"no worker process for this job: {error}"))
            return
        future.add_done_callback(partial(self._ended, pool, done))

    def close(self) -> None:
        """End the process, with what it is doing."""
        self._closed = True
        if self._pool is not None:
            # The pool itself would let its process finish first, and hold up the node's exit until then.
            processes = list(self._pool._processes.values())
            self._pool.shutdown(wait=False, cancel_futures=True)
            for process in processes:
                process.kill()
            self._pool = None

    def _ended(
        self, pool: ProcessPoolExecutor, done: Callable[[Result | Exception], object], future: Future[Result]
    ) -> None:
        """Carry an outcome from the pool's thread to the loop."""
        if future.cancelled() or self._closed:
            return
        error = future.exception()
        outcome: Result | Exception
        if isinstance(error, BrokenProcessPool):
            outcome = WorkerDied("the worker process died in the middle of a job")
            self._loop.call_soon_threadsafe(self._forget, pool)
        elif error is not None:
            # Whatever else a job was ended by has ended it as the end of its process would.
            outcome = error if isinstance(error, Exception) else WorkerDied(f"a job was ended by {error!r}")
        else:
            outcome = future.result()
        self._loop.call_soon_threadsafe(self._finish, done, outcome)

    def _forget(self, pool: ProcessPoolExecutor) -> None:
        if self._pool is pool:
            self._pool = None

    def _finish(self, done: Callable[[Result | Exception], object], outcome: Result | Exception) -> None:
        if not self._closed:
            done(outcome)
