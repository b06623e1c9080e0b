"""Lockstep execution of several event loops in one process, on a virtual clock.

Only one loop runs at a time, and the next one starts when ZeroMQ has delivered every message. The order of events is
therefore independent of the kernel's scheduler.
"""

import asyncio
import os
import select
import sys
import threading
import time
from collections.abc import Callable
from contextvars import Context
from functools import partial
from random import Random
from resource import RUSAGE_SELF, RUSAGE_THREAD, getrusage
from selectors import PollSelector
from typing import Any
from unittest.mock import patch

import zmq

from benchmarks.request_cost.tracer import Tracer
from benchmarks.request_cost.traffic import Traffic

START_SECONDS = 1000.0
STEP_SECONDS = 0.001
NEVER_SECONDS = 3600.0
"""A limit in real time that no run reaches."""
_WALL_OFFSET_SECONDS = 1_800_000_000
_ZMQ_TIMERS = (zmq.HEARTBEAT_IVL, zmq.HANDSHAKE_IVL, zmq.CONNECT_TIMEOUT, zmq.RECONNECT_IVL_MAX)


class Lockstep:
    """The virtual clock and the nodes' event loops. ``tracer`` counts the work of their callbacks and threads."""

    def __init__(self) -> None:
        self.tracer, self.traffic = Tracer("nodes"), Traffic()
        self.now = START_SECONDS
        self.wake_ups = self.fsyncs = 0
        self._loops: list[_NodeLoop] = []

    def install(self) -> None:
        """Replace this process's clocks, fsync and entropy, and disable ZeroMQ's timers, which run in real time."""
        assert "kvbus" not in sys.modules, "kvbus binds the clock functions when it is imported"
        set_option = zmq.Socket[bytes].setsockopt

        def set_option_without_timers(socket: zmq.Socket[bytes], option: int, value: int | bytes) -> None:
            set_option(socket, option, 0 if option in _ZMQ_TIMERS else value)

        monotonic = partial(getattr, self, "now")
        patch.multiple(time, monotonic=monotonic, thread_time=monotonic, time=self._wall_time).start()
        patch.multiple(os, fsync=self._count_fsync, fdatasync=self._count_fsync, urandom=Random(0).randbytes).start()
        patch.multiple(zmq.Socket, setsockopt=set_option_without_timers).start()
        self.traffic.install()
        sys.setswitchinterval(NEVER_SECONDS)
        threading.settrace(self.tracer.on_call)

    def add_loop(self) -> asyncio.AbstractEventLoop:
        self._loops.append(_NodeLoop(self._wake_up))
        return self._loops[-1]

    def run_round(self) -> bool:
        """Run one iteration of each event loop. Return whether any of them had work."""
        at_start = self.wake_ups
        for loop in self._loops:
            before = self.wake_ups
            loop.stop()
            loop.run_forever()
            if self.wake_ups > before:
                wait_for_delivery()
        return self.wake_ups > at_start

    def run_until(self, end: float, step_seconds: float = STEP_SECONDS) -> None:
        """Run the nodes until the clock has reached ``end`` and they are idle."""
        while self.run_round() or self.now < end:
            self.now = min(self.now + step_seconds, end)

    def _wake_up(self, callback: Callable[..., object], *arguments: object) -> None:
        self.wake_ups += 1
        self.tracer.run(callback, *arguments)

    def _wall_time(self) -> float:
        return self.now + _WALL_OFFSET_SECONDS

    def _count_fsync(self, descriptor: int) -> None:
        self.fsyncs += 1


class _NodeLoop(asyncio.SelectorEventLoop):
    """An event loop that runs every callback through ``wake_up``."""

    def __init__(self, wake_up: Callable[..., None]) -> None:
        # Unlike epoll, poll reports the descriptors in a fixed order.
        super().__init__(PollSelector())
        self._wake_up = wake_up

    def add_reader[*Args](self, fd: Any, callback: Callable[[*Args], object], *args: *Args) -> None:
        super().add_reader(fd, partial(self._wake_up, callback, *args))

    def call_at[*Args](
        self, when: float, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return super().call_at(when, partial(self._wake_up, callback, *args), context=context)

    def call_soon[*Args](
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        return super().call_soon(partial(self._wake_up, callback, *args), context=context)


class ClientPoller:
    """A replacement for :func:`select.poll` that runs the nodes while the client waits."""

    def __init__(self, lockstep: Lockstep) -> None:
        self._lockstep, self._poller = lockstep, select.poll()
        self.register, self.unregister = self._poller.register, self._poller.unregister

    def poll(self, timeout_ms: float) -> list[tuple[int, int]]:
        if timeout_ms:
            lockstep, client_trace = self._lockstep, sys.gettrace()
            sys.settrace(None)
            end = lockstep.now + timeout_ms / 1000
            wait_for_delivery()
            while not self._poller.poll(0) and lockstep.now < end:
                if not lockstep.run_round():
                    lockstep.now += STEP_SECONDS
            sys.settrace(client_trace)
        return self._poller.poll(0)


def wait_for_delivery() -> None:
    """Wait until all other threads of this process are asleep, and none of them has run during the check."""
    pause_seconds, own_thread = 1e-6, str(threading.get_native_id())
    while True:
        time.sleep(pause_seconds)
        sleeps = _sleeps_of_other_threads()
        others = (thread for thread in os.listdir("/proc/self/task") if thread != own_thread)
        if all(map(_is_asleep, others)) and _sleeps_of_other_threads() == sleeps:
            return
        pause_seconds = min(pause_seconds * 8, 0.001)


def _sleeps_of_other_threads() -> int:
    return getrusage(RUSAGE_SELF).ru_nvcsw - getrusage(RUSAGE_THREAD).ru_nvcsw


def _is_asleep(thread: str) -> bool:
    try:
        with open(f"/proc/self/task/{thread}/stat", "rb", buffering=0) as file:
            return b") S" in file.read(64)
    except FileNotFoundError, ProcessLookupError:
        # The thread has just exited, so the check must be repeated.
        return False
