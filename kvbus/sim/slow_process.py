"""A simulated process whose steps take virtual time, so that it has a finite capacity and its requests queue up."""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import cast

from kvbus.core.request import Call, ClientOrigin
from kvbus.core.tick import Effects, Tick
from kvbus.node.jobs import Job
from kvbus.node.request_queue import RequestQueue
from kvbus.ports.engine import Engine
from kvbus.sim.arrivals import Arrivals
from kvbus.sim.cpu import OPERATIONS_PER_TICK, MeteredEngine, step_seconds
from kvbus.sim.process import Process

_POLL_SECONDS = 0.1


class _QueuedArrivals(Arrivals):
    """An input buffer that passes only one tick's client requests to a step, as the client port does.

    Attributes:
        uncharged_requests: The number of requests that were read from the socket since the previous step.
    """

    def __init__(self, queue: RequestQueue) -> None:
        super().__init__(queue.parser)
        self._queue = queue
        self._socket: deque[tuple[ClientOrigin, bytes]] = deque()
        self.uncharged_requests = 0

    def receive_requests(self, routing_id: bytes, bodies: list[bytes]) -> None:
        self._socket += [(ClientOrigin(routing_id, False), body) for body in bodies]
        self._has_requests = True

    def poll_queue(self) -> None:
        """Count the queued requests as input again, because they may now be started or refused."""
        self._has_requests |= self._queue.count > 0

    def drain_into(self, tick: Tick) -> list[Call]:
        queue, parser, socket = self._queue, self._request_parser, self._socket
        self.uncharged_requests += len(socket)
        parser.now, is_queueing = tick.now, queue.is_required()
        while socket:
            origin, body = socket.popleft()
            if not is_queueing and parser.operations < OPERATIONS_PER_TICK:
                parser.add(origin, body)
            elif not queue.push(origin, body, tick.now):
                parser.shed(origin, body)
        self.poll_queue()
        has_more = queue.count > 0 and (not is_queueing or queue.dispatch(tick.now, parser.add, parser.shed))
        refused = super().drain_into(tick)
        self._has_requests = has_more
        return refused


class SlowProcess(Process):
    """A process on the CPU of :mod:`kvbus.sim.cpu`. It buffers input during a step, and then performs the effects."""

    def _start(self) -> None:
        self._previous_step_seconds = 0.0
        super()._start()
        self._schedule_job(Job(name="poll", every_seconds=_POLL_SECONDS, run=self._poll), self._run_token)

    def _engine_for_node(self) -> Engine:
        self._metered_engine = MeteredEngine(self.engine)
        return cast("Engine", self._metered_engine)

    def _new_arrivals(self) -> Arrivals:
        queue = RequestQueue(self.assembly.request_parser, self.node.pending, OPERATIONS_PER_TICK)
        self._queued_arrivals = _QueuedArrivals(queue)
        return self._queued_arrivals

    def _poll(self) -> None:
        self._queued_arrivals.poll_queue()
        self._process_input()

    def _process_input(self) -> None:
        while self.is_up and self.arrivals and not self._is_busy and not self.is_paused:
            tick = self._tick()
            for refused in self.arrivals.drain_into(tick):
                self._answer(refused)
            if tick:
                self._step(tick)

    def _step(self, tick: Tick) -> None:
        arrivals = self._queued_arrivals
        tick.previous_step_seconds = tick.previous_step_cpu_seconds = self._previous_step_seconds
        try:
            out = self._step_node(tick)
        except OSError as error:
            self._fail(error)
            return
        seconds = step_seconds(tick, out, arrivals.uncharged_requests) + self._metered_engine.take_seconds()
        arrivals.uncharged_requests = 0
        self._is_busy, self._previous_step_seconds = True, seconds
        self._after(seconds, partial(self._end_step, tick, out))

    def _end_step(self, tick: Tick, out: Effects) -> None:
        self._is_busy = False
        if out.replies:
            self._queued_arrivals.poll_queue()
        try:
            if self._finish_step(tick, out):
                self._on_sync_end()
        except OSError as error:
            self._fail(error)
        self._run_deferred()
