"""The worker processes that run scripts."""

import asyncio
import os
import signal
import sys
from asyncio.subprocess import PIPE, Process
from contextlib import suppress

import cbor2
import structlog

from kvbus.gateway.clock import Clock
from kvbus.gateway.redis.scripts.admission import Admission
from kvbus.gateway.redis.scripts.messages import (
    LENGTH,
    MAX_FRAME_BYTES,
    TIME_EXCEEDED,
    LimitExceeded,
    Request,
    Result,
    frame,
)

MAX_WORKERS = 4
_HUNG_SECONDS = 10.0
"""A worker enforces the time limits itself. This one applies only if the worker is suspended or never starts up."""
_WORKER_MODULE = "kvbus.gateway.redis.scripts.worker"
_INHERITED_VARIABLES = ("LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX")


class WorkerFailed(Exception):
    """A worker could not start or has crashed. The argument is the message for the client."""


class Pool:
    """Starts workers on demand. A worker has no credentials, and sees only the keys of its current script."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.admission = Admission(MAX_WORKERS, clock)
        self._starting = asyncio.Lock()
        self._busy = 0
        self._idle: list[Process] = []
        self._stopping: set[asyncio.Task[object]] = set()

    async def run(self, request: Request, latest_start: float, *, has_begun: bool) -> Result:
        """Run a script. Cancelling the call kills its worker.

        Raises:
            TimeoutError: ``Admission`` has refused the script, or the worker hangs.
            LimitExceeded: The request is too large, or the kernel has stopped the script.
            WorkerFailed: The worker could not start or has crashed.
        """
        async with self.admission.slot(latest_start, has_begun=has_begun):
            data = frame(request)
            worker = await self._take_worker()
            try:
                async with asyncio.timeout(_HUNG_SECONDS):
                    result = await _exchange(worker, data)
            except BaseException:
                self._stop(worker)
                raise
            finally:
                self._busy -= 1
            (self._stop if result.is_last else self._idle.append)(worker)
            return result

    async def close(self) -> None:
        """Stop the workers. No script may be running."""
        while self._idle:
            self._stop(self._idle.pop())
        await asyncio.gather(*self._stopping)

    async def _take_worker(self) -> Process:
        """Return an idle worker. A spare one starts early, so that the next script need not wait behind a slow one."""
        async with self._starting:
            for worker in [each for each in self._idle if each.returncode is not None]:
                self._idle.remove(worker)
                self._stop(worker)
            while len(self._idle) < min(2, MAX_WORKERS - self._busy):
                try:
                    self._idle.insert(0, await _start_worker())
                except OSError as error:
                    structlog.get_logger().error("script_worker_not_started", reason=str(error))
                    if self._idle:
                        break
                    raise WorkerFailed(f"the gateway cannot start a process for the script: {error.strerror}") from None
            self._busy += 1
            return self._idle.pop()

    def _stop(self, worker: Process) -> None:
        assert worker.stdin is not None
        worker.stdin.close()
        if worker.returncode is None:
            # Process.kill could reap the process behind the back of asyncio's child watcher.
            with suppress(ProcessLookupError):
                os.kill(worker.pid, signal.SIGKILL)
        task: asyncio.Task[object] = asyncio.create_task(worker.communicate())
        self._stopping.add(task)
        task.add_done_callback(self._stopping.discard)


async def _start_worker() -> Process:
    environment = {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ}
    environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
    # In its own session, a worker does not receive the terminal's Ctrl-C.
    return await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-m", _WORKER_MODULE, stdin=PIPE, stdout=PIPE, env=environment, start_new_session=True
    )


async def _exchange(worker: Process, request: bytes) -> Result:
    assert worker.stdin is not None
    assert worker.stdout is not None
    try:
        worker.stdin.write(request)
        (size,) = LENGTH.unpack(await worker.stdout.readexactly(LENGTH.size))
        assert size <= MAX_FRAME_BYTES
        return Result(*cbor2.loads(await worker.stdout.readexactly(size)))
    except asyncio.IncompleteReadError:
        status = await worker.wait()
    if -status in (signal.SIGPROF, signal.SIGALRM):
        raise LimitExceeded(TIME_EXCEEDED)
    structlog.get_logger().warning("script_worker_exited", status=status)
    raise WorkerFailed(f"the script's process has exited with status {status}, and nothing was written")
