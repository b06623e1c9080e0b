"""The clocks and the randomness of the application under test, which follow the simulation.

time-machine moves the wall clock. It leaves the monotonic clocks alone, so this module replaces them in ``time``.
"""

from __future__ import annotations

import os
import random
import sys
import threading
import time
import uuid
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from inspect import currentframe, isbuiltin
from time import sleep
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from kvbus.sim.clock import WALL_EPOCH_MS
from kvbus.testing.harness.virtual_time import VirtualTime

_ON_REAL_TIME = ("asyncio", "hypothesis", "multiprocessing", "subprocess")
"""These packages time real work, such as an event loop in another thread, and would wait forever on a stopped clock."""

_followed: list[VirtualTime] = []


class _Replacement:
    """A function of the module ``time``. It acts as the original between tests, because a module may have kept it."""

    def __init__(self, name: str, virtual: Callable[..., object]) -> None:
        self.name, self.real, self._virtual = name, getattr(time, name), virtual

    def __call__(self, *arguments: float) -> object:
        frame: Any = currentframe()
        caller = frame.f_back.f_globals.get("__name__", "") if frame.f_back else ""
        for clock in _followed:
            if caller.partition(".")[0] not in _ON_REAL_TIME:
                return self._virtual(clock, *arguments)
        return self.real(*arguments)


def _sleep(clock: VirtualTime, seconds: float) -> None:
    """Sleep in real time too, because the test may be waiting for a thread or a process."""
    sleep(seconds)
    if threading.current_thread() is clock.thread:
        clock.run(seconds)


def _seconds(clock: VirtualTime) -> float:
    return clock.timeline.now


def _nanoseconds(clock: VirtualTime) -> int:
    return round(clock.timeline.now * 1e9)


_REPLACEMENTS = (
    _Replacement("sleep", _sleep),
    *(_Replacement(name, _seconds) for name in ("monotonic", "perf_counter")),
    *(_Replacement(name, _nanoseconds) for name in ("monotonic_ns", "perf_counter_ns")),
)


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


@contextmanager
def virtual_clocks(clock: VirtualTime) -> Generator[None]:
    """Put the process's clocks on virtual time during the block, except for those that the test has set itself."""
    with ExitStack() as stack:
        if find_spec("time_machine") is not None:
            _move_wall_clock(stack, clock)
        if (freezegun := sys.modules.get("freezegun")) is not None:
            _outlast_freezegun(stack, type(freezegun.freeze_time()))
        _followed.append(clock)
        _replace_functions()
        try:
            yield
        finally:
            _followed.clear()
            for each in _REPLACEMENTS:
                if getattr(time, each.name) is each:
                    setattr(time, each.name, each.real)


def _replace_functions() -> None:
    for each in _REPLACEMENTS:
        if getattr(time, each.name) is each.real:
            setattr(time, each.name, each)


def _outlast_freezegun(stack: ExitStack, freezer: Any) -> None:
    """Replace the functions again whenever freezegun stops, because it puts the original ones back."""
    stop = freezer.stop

    def stop_and_replace(instance: object) -> None:
        stop(instance)
        _replace_functions()

    stack.enter_context(patch.object(freezer, "stop", stop_and_replace))


def _move_wall_clock(stack: ExitStack, clock: VirtualTime) -> None:
    import time_machine

    timeline, run = clock.timeline, clock.timeline.run
    if time_machine.escape_hatch.is_travelling() or not isbuiltin(time.time):
        return
    traveller = stack.enter_context(time_machine.travel(WALL_EPOCH_MS // 1000, tick=False))
    traveller.shift(shown := timeline.now)

    def run_and_shift(seconds: float, until: Callable[[], bool] | None = None) -> None:
        nonlocal shown
        run(seconds, until)
        traveller.shift(timeline.now - shown)
        shown = timeline.now

    stack.enter_context(patch.object(timeline, "run", run_and_shift))
