"""A simulated process whose steps take virtual time, so that it has a finite capacity and its requests queue up."""

from functools import partial
from typing import cast

from kvbus.core.tick import Effects, Tick
from kvbus.ports.engine import Engine
from kvbus.sim.cpu import TICK_COST, MeteredEngine, step_seconds
from kvbus.sim.process import Process


class SlowProcess(Process):
    """A process on the CPU of :mod:`kvbus.sim.cpu`. It buffers input during a step, and then performs the effects."""

    _tick_cost = TICK_COST

    def _start(self) -> None:
        self._previous_step_seconds = 0.0
        super()._start()

    def _engine_for_node(self) -> Engine:
        self._metered_engine = MeteredEngine(self.engine)
        return cast("Engine", self._metered_engine)

    def _step(self, tick: Tick) -> None:
        arrivals = self.arrivals
        tick.previous_step_seconds = tick.previous_step_cpu_seconds = self._previous_step_seconds
        try:
            out = self._step_node(tick)
        except OSError as error:
            self._fail(error)
            return
        seconds = step_seconds(tick, out, arrivals.received_requests) + self._metered_engine.take_seconds()
        arrivals.received_requests = 0
        self._is_busy, self._previous_step_seconds = True, seconds
        self._after(seconds, partial(self._end_step, tick, out))

    def _end_step(self, tick: Tick, out: Effects) -> None:
        self._is_busy = self._blocked_steps is not None
        try:
            self._finish_late(tick, out)
        except OSError as error:
            self._fail(error)
        self._run_deferred()
