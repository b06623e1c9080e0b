"""Virtual time for asyncio: a standard event loop runs the simulator whenever it would otherwise sleep.

The loop belongs to pytest-asyncio, to anyio or to ``asyncio.run``, and it may outlive the test. This module therefore
replaces the clock and the selector of an existing loop, and restores them afterwards. Libraries such as looptime and
async-solipsism jump straight to the loop's next timer, so a simulated reply could not wake the loop earlier.

The loop keeps its first-in, first-out order of callbacks, because correct programs rely on it.
"""

import asyncio
import os
import socket
import sys
import threading
from collections.abc import Callable, Generator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import cache, partial
from math import inf, ulp
from random import Random
from stat import S_ISSOCK
from time import monotonic
from typing import Any, NoReturn
from unittest.mock import patch

from kvbus.errors import ConfigError
from kvbus.sim.timeline import Timeline
from kvbus.testing.harness.dead_tasks import WatchedTask
from kvbus.testing.harness.journal import Journal

DEFAULT_LIMIT_SECONDS = 600.0
_REAL_WAIT_SECONDS = 10.0
"""The longest wait for a thread or a socket, in real time."""
_POLL_SECONDS = 0.1
_BLOCKED_LOOP_SECONDS = 1.0
"""An event loop that does not take over a thread's call in this real time is taken to be waiting for that thread."""
_TIE_BREAK_SECONDS = 1e-6
"""Each timer is late by a random part of this, so the seed decides the order of timers that are due together."""
_FREE_ITERATIONS, _ITERATION_SECONDS = 1000, 0.001
"""After this many iterations without a wait, each one takes this long. A busy loop would otherwise stop the clock."""
_LISTED_TASKS = 10
_USE_REAL_MODE = "run pytest with --kvbus-mode real"

_attached: dict[asyncio.AbstractEventLoop, _VirtualLoop] = {}


class SimulationStalled(BaseException):
    """A simulated test waits for something that will not happen.

    Like ``KeyboardInterrupt``, it interrupts the event loop. anyio cancels a test's task only after such an exception.
    """


class VirtualTime:
    """The clock of one simulated cluster, for event loops in the thread that has created the cluster.

    ``clocks`` is the setting of the ``kvbus`` marker. A thread must hold ``lock`` while it uses the simulator.

    Attributes:
        loop_origin: The time of an event loop at the start of the simulation.
        latest_wall: The application's wall clock at the end of the last test that has used this cluster.
    """

    def __init__(self, timeline: Timeline, seed: int, limit_seconds: float, clocks: str, journal: Journal) -> None:
        self.timeline, self.rng, self.limit_seconds = timeline, Random(seed), limit_seconds
        self.clocks, self.journal, self.is_closed = clocks, journal, False
        self.thread, self.lock = threading.current_thread(), threading.RLock()
        self.loop_origin = self.latest_wall = 0.0

    def move_loop_origin(self, origin: float) -> None:
        """Set ``loop_origin``. The timers of the event loops keep their remaining time."""
        for loop in _attached.values():
            if loop.clock is self:
                loop.shift_timers(origin - self.loop_origin)
        self.loop_origin = origin

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> None:
        """Call :meth:`Timeline.run` from any thread.

        The simulator completes the futures of asyncio clients, so their event loop runs it on behalf of other threads.
        """
        with self.lock:
            loops = [loop for loop, each in _attached.copy().items() if each.has_client and loop.is_running()]
            if not loops or threading.current_thread() is self.thread:
                return self.timeline.run(seconds, until)
            end = self.timeline.now + seconds

        def run_the_rest() -> None:
            with self.lock:
                self.timeline.run(max(0, end - self.timeline.now), until)

        async def run_in_loop() -> None:
            run_the_rest()

        try:
            asyncio.run_coroutine_threadsafe(run_in_loop(), loops[0]).result(_BLOCKED_LOOP_SECONDS)
        except TimeoutError, CancelledError:
            run_the_rest()

    @property
    def is_in_use(self) -> bool:
        """Whether an event loop runs on this clock."""
        return any(each.clock is self for each in _attached.values())

    def offer(self, loop: asyncio.AbstractEventLoop) -> None:
        """Put ``loop`` on this clock if it can be simulated and is not on the clock of a running cluster."""
        previous = _attached[loop].clock if loop in _attached else None
        if self.clocks != "real" and previous is not self and (previous is None or previous.is_closed):
            with suppress(ConfigError):
                self._attach(loop)

    def claim_running_loop(self) -> None:
        """Put the running loop on this clock, because a client needs it.

        Raises:
            ConfigError: The loop cannot be simulated.
        """
        loop = asyncio.get_running_loop()
        if loop not in _attached or _attached[loop].clock is not self:
            self._attach(loop)
        with self.lock:
            _attached[loop].has_client = True

    def _attach(self, loop: asyncio.AbstractEventLoop) -> None:
        if threading.current_thread() is not self.thread:
            raise ConfigError(
                "the simulator cannot run an event loop in another thread, such as that of Starlette's TestClient; "
                f"write an async test with httpx.ASGITransport, or {_USE_REAL_MODE}"
            )
        if not isinstance(loop, asyncio.SelectorEventLoop):
            raise ConfigError(
                f"the simulator cannot run an event loop of {type(loop).__module__}; use asyncio.SelectorEventLoop, or "
                f"{_USE_REAL_MODE}"
            )
        if (previous := _attached.get(loop)) is not None:
            if previous.has_client and not previous.clock.is_closed:
                raise ConfigError(
                    f"an event loop can use only one simulated cluster at a time; close the first, or {_USE_REAL_MODE}"
                )
            previous.restore()
        _attached[loop] = _VirtualLoop(loop, self)


@contextmanager
def offer_to_loops(find_clock: Callable[[], VirtualTime | None]) -> Generator[None]:
    """Offer the result of ``find_clock`` to each event loop that starts running during the block.

    Afterwards, all event loops return to real time.
    """
    run_forever = asyncio.BaseEventLoop.run_forever

    def run(loop: asyncio.BaseEventLoop) -> None:
        if (clock := find_clock()) is not None:
            clock.offer(loop)
        run_forever(loop)

    with ExitStack() as stack:
        stack.callback(_restore_loops)
        stack.enter_context(patch.object(asyncio.BaseEventLoop, "run_forever", run))
        for backend in _anyio_backends() if "anyio" in sys.modules else ():
            counted = _counting_jobs(backend.run_sync_in_worker_thread)
            stack.enter_context(patch.object(backend, "run_sync_in_worker_thread", staticmethod(counted)))
        yield


def selector_loops_by_default() -> AbstractContextManager[object]:
    """Make new event loops selector loops during a block, because the default loop of Windows cannot be simulated."""
    # Python 3.14 has deprecated the public way to reach the policy, which pytest-asyncio and anyio still go through.
    policy = vars(asyncio.events)["_get_event_loop_policy"]()
    return patch.object(type(policy), "_loop_factory", asyncio.SelectorEventLoop)


@cache
def _anyio_backends() -> list[Any]:
    """Return the implementations of ``anyio.abc.AsyncBackend``, which every call of a worker thread passes through."""
    import anyio.abc

    # anyio loads a backend on first use. A run in this thread would unset the thread's event loop.
    with ThreadPoolExecutor(1) as pool:
        pool.submit(anyio.run, anyio.sleep, 0).result()
    return anyio.abc.AsyncBackend.__subclasses__() if hasattr(anyio.abc, "AsyncBackend") else []


def _counting_jobs(run_in_thread: Callable[..., Any]) -> Callable[..., Any]:
    async def run(*arguments: object, **options: object) -> object:
        jobs: set[object] = set()
        # The loop may be on real time, or it may be trio's.
        with suppress(KeyError, RuntimeError):
            jobs = _attached[asyncio.get_running_loop()].jobs
        jobs.add(job := object())
        try:
            return await run_in_thread(*arguments, **options)
        finally:
            jobs.discard(job)

    return run


def _restore_loops() -> None:
    while _attached:
        _attached.popitem()[1].restore()


class _VirtualLoop:
    """The replaced methods of one ``SelectorEventLoop``.

    asyncio has no public way to reach the selector of an existing loop, or to list and move its timers. This class
    therefore uses ``_selector``, ``_scheduled`` and ``_when``, and the loop is typed as Any.

    Attributes:
        has_client: Whether a simulated ``AsyncClient`` has used the loop. Until then, real sockets work in real time,
            because a test with only blocking clients does not depend on the loop's clock.
        jobs: The calls that the loop awaits in an executor or in anyio's thread pool, which FastAPI uses.
    """

    def __init__(self, loop: Any, clock: VirtualTime) -> None:
        self.clock, self.has_client = clock, False
        self.jobs: set[object] = set()
        self._loop, self._selector, self._timeline = loop, loop._selector, clock.timeline
        self._real_select: Callable[[float], list[Any]] = self._selector.select
        self._real_call_at, self._real_run_in_executor = loop.call_at, loop.run_in_executor
        self._busy_iterations, self._has_callbacks = 0, False
        # The virtual time that the loop has waited in all, and the real time since the last real event.
        self._virtual_seconds = self._silent_seconds = 0.0
        self.shift_timers(self._time() - loop.time())
        loop.time, loop.call_at, loop.run_in_executor = self._time, self._call_at, self._run_in_executor
        loop.call_soon, loop.call_soon_threadsafe = map(
            self._noting_callbacks, (loop.call_soon, loop.call_soon_threadsafe)
        )
        self._selector.select = self._select
        self._task_factory = partial(WatchedTask, clock.journal)
        if loop.get_task_factory() is None:
            loop.set_task_factory(self._task_factory)

    def restore(self) -> None:
        loop = self._loop
        if loop.get_task_factory() is self._task_factory:
            loop.set_task_factory(None)
        del loop.time, loop.call_at, loop.run_in_executor, loop.call_soon, loop.call_soon_threadsafe
        del self._selector.select
        self.shift_timers(loop.time() - self._time())

    def shift_timers(self, seconds: float) -> None:
        for timer in self._loop._scheduled:
            timer._when += seconds

    def _time(self) -> float:
        return self.clock.loop_origin + self._timeline.now

    def _call_at(self, when: float, *arguments: object, **options: object) -> object:
        return self._real_call_at(when + self.clock.rng.random() * _TIE_BREAK_SECONDS, *arguments, **options)

    def _noting_callbacks(self, call_soon: Callable[..., object]) -> Callable[..., object]:
        def call_and_note(*arguments: object, **options: object) -> object:
            handle = call_soon(*arguments, **options)
            self._has_callbacks = True
            return handle

        return call_and_note

    def _run_in_executor(self, *arguments: object, **options: object) -> object:
        job = self._real_run_in_executor(*arguments, **options)
        self.jobs.add(job)
        job.add_done_callback(self.jobs.discard)
        return job

    def _select(self, timeout: float | None) -> list[Any]:
        """Wait until the loop has work. ``timeout`` is the time to its next timer, and 0 if it has work already."""
        if timeout == 0:
            self._busy_iterations += 1
            if not self.jobs:
                self._advance(_ITERATION_SECONDS if self._busy_iterations > _FREE_ITERATIONS else 0)
            return self._poll(0)
        self._busy_iterations = 0
        if self.jobs:
            return self._wait_really(inf, "a worker thread, during which virtual time stands still")
        # The first descriptor is the pipe through which other threads wake the loop.
        if descriptors := list(self._selector.get_map())[1:]:
            if self.has_client:
                self._fail(
                    "the event loop waits for a real socket or subprocess, which virtual time cannot do, even if it is "
                    f"idle: {', '.join(map(_describe_descriptor, descriptors[:_LISTED_TASKS]))}; close it, replace it "
                    f"with a fake, or {_USE_REAL_MODE}"
                )
            started_at = monotonic()
            events = self._wait_really(timeout or inf, "a real socket or subprocess")
            self._advance(monotonic() - started_at)
            return events
        if timeout is not None:
            # With a large origin, the loop's time could be rounded to just before the timer.
            timeout += 2 * ulp(self.clock.loop_origin)
            self._advance(min(timeout, _POLL_SECONDS), until=lambda: self._has_callbacks)
            return self._poll(0)
        # A client that waits for the cluster always has a timer, so only another thread can wake the loop now.
        if threading.active_count() == 1 and not self._has_callbacks:
            self._fail("the test is deadlocked: every task waits, and no request or timer is pending")
        return self._wait_really(inf, "another thread or is deadlocked, because no request or timer is pending")

    def _advance(self, seconds: float, until: Callable[[], bool] | None = None) -> None:
        started_at = self._timeline.now
        self.clock.run(seconds, until)
        self._virtual_seconds += self._timeline.now - started_at
        if self._virtual_seconds > self.clock.limit_seconds:
            self._fail(
                f"the test is still waiting after {self.clock.limit_seconds:g} virtual seconds; if it needs more, "
                "raise time_limit_s in its kvbus marker"
            )

    def _poll(self, seconds: float) -> list[Any]:
        events = self._real_select(seconds)
        # The loop now runs all callbacks that are ready.
        self._has_callbacks = False
        self._silent_seconds = 0.0 if events else self._silent_seconds + seconds
        return events

    def _wait_really(self, seconds: float, cause: str) -> list[Any]:
        if self._silent_seconds >= _REAL_WAIT_SECONDS:
            self._fail(f"the test has waited {_REAL_WAIT_SECONDS:g} s for {cause}; end the wait, or {_USE_REAL_MODE}")
        return self._poll(min(seconds, _POLL_SECONDS))

    def _fail(self, problem: str) -> NoReturn:
        # The loop runs again to clean up after the test.
        self._virtual_seconds, self._silent_seconds, self.has_client = 0.0, 0.0, False
        places = sorted({_describe_wait(task) for task in asyncio.all_tasks(self._loop)} - {""})
        raise SimulationStalled("\n  a task waits in ".join([problem, *places[:_LISTED_TASKS]]))


def _describe_descriptor(descriptor: int) -> str:
    if not S_ISSOCK(os.fstat(descriptor).st_mode):
        return f"a pipe or process (file descriptor {descriptor})"
    with socket.socket(fileno=os.dup(descriptor)) as copy:
        with suppress(OSError):
            return f"the connection to {copy.getpeername() or 'a local peer'}"
        return f"the socket at {copy.getsockname()}"


def _describe_wait(task: asyncio.Task[object]) -> str:
    """Return the innermost line of a task that belongs to the application, or an empty string."""
    place = ""
    coroutine: Any = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        if frame.f_globals.get("__name__", "").partition(".")[0] not in ("asyncio", "anyio", "collections", "kvbus"):
            place = f"{frame.f_code.co_name} at {frame.f_code.co_filename}:{frame.f_lineno}"
        coroutine = coroutine.cr_await
    return place
