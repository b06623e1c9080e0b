"""The clocks and the randomness of the application under test, which follow the simulation.

time-machine moves the wall clock, and :mod:`kvbus.testing.time_functions` provides the monotonic clocks.
"""

import os
import random
import sys
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Generator, Iterable
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from inspect import currentframe
from math import ceil
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from kvbus.sim.clock import WALL_EPOCH_MS
from kvbus.testing.harness.virtual_time import VirtualTime
from kvbus.testing.time_functions import BOUND_AT_IMPORT, REPLACEMENTS, followed, install, is_on_real_time, uninstall

Start = tuple[float, float]
"""The first readings of the wall clock and the monotonic clock, in seconds."""
_POLL_SECONDS, _FREE_POLLS = 0.1, 10
"""A stopped clock begins to tick after it has been read in this many periods of this real length."""


@contextmanager
def seeded_randomness(seed: str) -> Generator[None]:
    """Make ``random`` and ``uuid4`` follow ``seed`` during the block."""
    # Applications bind uuid4 at import, so its source is replaced. All other modules keep the real os.urandom.
    source = SimpleNamespace(**{**vars(os), "urandom": random.Random(f"uuid {seed}").randbytes})
    with ExitStack() as stack:
        stack.enter_context(patch.object(uuid, "os", source))
        stack.callback(random.setstate, random.getstate())
        random.seed(f"random {seed}")
        yield


class ApplicationClocks:
    """The process's clocks during the simulated tests of one session. A time that a test sets itself takes precedence.

    The clocks advance with the cluster that they follow. They also advance by the waits that do not run the simulator,
    because a loop with a deadline would otherwise never end. The monotonic clocks never go back, so a test keeps the
    lead that earlier tests have gained. With a shared cluster, so does the date.

    Args:
        starts: The starts of the tests that are repeated. The clocks show the next one between the tests too, so that
            they do not go back after an import or a fixture of a wider scope.

    Attributes:
        overtaken_threads: The names of the threads that were still waiting when virtual time passed their timeout.
    """

    def __init__(self, starts: Iterable[Start]) -> None:
        self.overtaken_threads: set[str] = set()
        self._starts, self._lock = deque(starts), threading.RLock()
        self._installed, self._following = ExitStack(), ExitStack()
        self._clock: VirtualTime | None = None
        self._traveller: Any = None
        # The two readings at the moment when the followed cluster's time was ``_since``.
        self._wall = self._monotonic = self._since = 0.0
        self._latest_monotonic, self._polls, self._polled_at = 0.0, 0, 0.0
        self._thread = threading.current_thread()
        self._older_threads: set[threading.Thread] = set()
        self._timeouts: dict[threading.Thread, float] = {}
        self.end()

    def begin(self, earliest_wall: float) -> Start:
        """Stop the clocks at the next start, or else at the real time, and return their readings."""
        wall = max(REPLACEMENTS["time"].real(), earliest_wall)
        monotonic = max(REPLACEMENTS["monotonic"].real(), self._latest_monotonic)
        start = self._starts.popleft() if self._starts else (_round_up(wall), _round_up(monotonic))
        self._show(*start)
        return start

    def follow(self, clock: VirtualTime) -> None:
        """Advance with a cluster from now on. Call :meth:`begin` first, unless the cluster has the fixed date."""
        timeline, run = clock.timeline, clock.timeline.run
        if clock.clocks == "virtual":
            self._show(WALL_EPOCH_MS / 1000, 0.0)
        else:
            self._unfollow()
            self._since = timeline.now
        self._clock = clock
        clock.move_loop_origin(self._monotonic - self._since)

        def run_and_show(seconds: float, until: Callable[[], bool] | None = None) -> None:
            before = timeline.now
            run(seconds, until)
            if timeline.now > before:
                self._polls, now = 0, self._read()
                self._advance_to(now)
                self.overtaken_threads |= {each.name for each, end in self._timeouts.copy().items() if end <= now}

        self._following.enter_context(patch.object(timeline, "run", run_and_show))
        self._advance_to(self._read())

    def end(self) -> None:
        """Return to real time, unless a further test is to be repeated."""
        self._unfollow()
        self._latest_monotonic = max(self._latest_monotonic, self._monotonic)
        self.overtaken_threads = set()
        if self._starts:
            self._show(*self._starts[0])
        else:
            self._installed.close()

    def close(self) -> None:
        """Return to real time for good."""
        self._starts.clear()
        self.end()

    def sleep(self, seconds: float) -> None:
        """Sleep in real time too, because the test may be waiting for a thread or a process."""
        if self._clock is not None and threading.current_thread() is self._thread:
            REPLACEMENTS["sleep"].real(seconds)
            self._clock.run(seconds)
        else:
            self._wait(seconds, lambda: bool(REPLACEMENTS["sleep"].real(seconds)))

    def time(self) -> float:
        """Return the wall clock, in seconds."""
        self._note_poll()
        return float(REPLACEMENTS["time"].real())

    def monotonic(self) -> float:
        """Return the monotonic clock, in seconds."""
        self._note_poll()
        return self._read()

    def monotonic_ns(self) -> int:
        """Return the monotonic clock, in nanoseconds."""
        return round(self.monotonic() * 1e9)

    def _read(self) -> float:
        return self._monotonic + self._elapsed()

    def _elapsed(self) -> float:
        return 0.0 if (clock := self._clock) is None else clock.timeline.now - self._since

    def _advance_to(self, monotonic: float) -> None:
        with self._lock:
            step = max(0.0, monotonic - self._read())
            self._wall, self._monotonic = self._wall + step, self._monotonic + step
            if self._traveller is not None:
                self._traveller.move_to(self._wall + self._elapsed())

    def _wait(self, seconds: float, wait: Callable[[], bool]) -> bool:
        """Call ``wait``, which returns False after ``seconds`` of real time, and let that time pass on the clocks."""
        thread, end = threading.current_thread(), self._read() + _round_up(seconds)
        if thread is not self._thread:
            self._timeouts[thread] = end
        try:
            if wait():
                return True
        finally:
            self._timeouts.pop(thread, None)
        # A thread that an earlier test has left behind must not disturb the run of this test.
        if thread in self._older_threads or seconds <= 0:
            self._note_poll()
        else:
            self._polls = 0
            self._advance_to(end)
        return False

    def _note_poll(self) -> None:
        """Let the clocks tick for a loop that spins, or that waits in a way that this class cannot see."""
        now = REPLACEMENTS["monotonic"].real()
        if (seconds := now - self._polled_at) >= _POLL_SECONDS:
            self._polls, self._polled_at = self._polls + 1, now
            if self._polls > _FREE_POLLS:
                self._advance_to(self._read() + seconds)

    def _unfollow(self) -> None:
        with self._lock:
            elapsed, clock, self._clock = self._elapsed(), self._clock, None
            self._wall, self._monotonic, self._since = self._wall + elapsed, self._monotonic + elapsed, 0.0
        if clock is not None:
            clock.latest_wall = self._wall
        self._following.close()

    def _show(self, wall: float, monotonic: float) -> None:
        self._unfollow()
        self._wall, self._monotonic, self._polls = wall, monotonic, 0
        self._thread = threading.current_thread()
        self._older_threads = set(threading.enumerate()) - {self._thread}
        if self not in followed:
            self._install(self._installed)
        self._advance_to(monotonic)

    def _install(self, stack: ExitStack) -> None:
        names = [*BOUND_AT_IMPORT]
        uninstall(["time"])
        if find_spec("time_machine") is not None:
            import time_machine

            if not time_machine.escape_hatch.is_travelling() and time.time is REPLACEMENTS["time"].real:
                traveller = stack.enter_context(time_machine.travel(self._wall, tick=False))
                stack.enter_context(patch.object(self, "_traveller", traveller))
                # time-machine needs the built-in function when its outermost travel starts and when it stops.
                names.append("time")
                stack.callback(uninstall, ["time"])
        install(names)
        if (freezegun := sys.modules.get("freezegun")) is not None:
            _outlast_freezegun(stack, type(freezegun.freeze_time()), names)
        wait = threading.Condition.wait

        def wait_and_advance(condition: threading.Condition, timeout: float | None = None) -> bool:
            if timeout is None or not _is_called_by_application():
                return wait(condition, timeout)
            return self._wait(timeout, lambda: wait(condition, timeout))

        # Events, queues and semaphores all wait through this method.
        stack.enter_context(patch.object(threading.Condition, "wait", wait_and_advance))
        followed.append(self)
        stack.callback(followed.remove, self)


def _round_up(seconds: float) -> float:
    """Round up to whole milliseconds."""
    return ceil(seconds * 1000) / 1000


def _is_called_by_application() -> bool:
    frame, module = currentframe(), __name__
    while frame is not None and module in (__name__, "threading", "queue", "concurrent.futures._base"):
        module, frame = frame.f_globals.get("__name__", ""), frame.f_back
    # anyio's backends wait with a timeout only in an idle worker thread, which has no work to miss.
    return not (is_on_real_time(module) or module.startswith("anyio._backends."))


def _outlast_freezegun(stack: ExitStack, freezer: Any, names: list[str]) -> None:
    """Replace the functions again whenever freezegun stops, because it puts the original ones back."""
    stop = freezer.stop

    def stop_and_replace(instance: object) -> None:
        stop(instance)
        install(names)

    stack.enter_context(patch.object(freezer, "stop", stop_and_replace))
