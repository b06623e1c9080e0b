"""A simulated process on a core of its own, whose steps take time in proportion to the Python lines that they run.

Unlike the model in :mod:`kvbus.sim.cpu`, this one follows the real code, so it can compare the capacities of clusters.
It omits ZeroMQ's threads, the worker process and the time that is spent in C.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from kvbus.core.tick import Effects, Tick
from kvbus.sim.process import Process

LINE_SECONDS, MESSAGE_SECONDS = 0.3e-6, 10e-6


class LineCounter(Protocol):
    """Calls a function, and returns its result and the number of lines that it has run outside the simulator."""

    def __call__[Result](self, function: Callable[[], Result]) -> tuple[Result, int]: ...


class MeteredProcess(Process):
    """A process whose steps take virtual time while it has a ``line_counter``.

    Attributes:
        busy_seconds: The virtual time that all metered steps have taken.
        sent_bytes: The bytes that the process has sent to its peers, by the first byte of the frame.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.line_counter: LineCounter | None = None
        self.busy_seconds = self._previous_step_seconds = 0.0
        self.sent_bytes = Counter[bytes]()
        self._lines = 0

    def _count_lines[Result](self, function: Callable[[], Result]) -> Result:
        result, lines = (function(), 0) if self.line_counter is None else self.line_counter(function)
        self._lines += lines
        return result

    def _receive(self) -> Tick:
        return self._count_lines(super()._receive)

    def _step(self, tick: Tick) -> None:
        requests, self.arrivals.received_requests = self.arrivals.received_requests, 0
        if self.line_counter is None:
            super()._step(tick)
            return
        tick.previous_step_seconds = tick.previous_step_cpu_seconds = self._previous_step_seconds
        out = self._count_lines(partial(self._step_node, tick))
        # The frames of one step for the same peer share a message.
        messages = requests + len(dict(tick.frames)) + len(out.peer_frames) + len(out.replies)
        self._previous_step_seconds = self._lines * LINE_SECONDS + messages * MESSAGE_SECONDS
        self.busy_seconds += self._previous_step_seconds
        self._is_busy, self._lines = True, 0
        self._after(self._previous_step_seconds, partial(self._end_step, tick, out))

    def _end_step(self, tick: Tick, out: Effects) -> None:
        self._is_busy = False
        if self._count_lines(partial(self._finish_step, tick, out)):
            self._on_sync_end()
        self._run_deferred()

    def _perform(self, out: Effects) -> None:
        for frames in out.peer_frames.values():
            for frame in frames:
                self.sent_bytes[frame[:1]] += len(frame)
        super()._perform(out)
