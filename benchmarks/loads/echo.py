"""The echo's closed-loop load generator, which uses one DEALER socket: ``python -m benchmarks.loads.echo PORT``."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from time import perf_counter

import zmq

from benchmarks.harness.event_loop import run
from benchmarks.harness.measurement import WARMUP_SECONDS, Sample
from benchmarks.harness.processes import HOST
from benchmarks.loads.command_loop import Request, number, serve_requests

MESSAGE_BYTES = 150


class EchoLoad:
    """Keeps a fixed number of messages in flight. The echo preserves order, so each reply is for the oldest one."""

    def __init__(self, dealer: zmq.Socket[bytes]) -> None:
        self._dealer = dealer
        self._sent_at: deque[float] = deque()
        self._latencies_us: list[float] = []
        self._from = self._until = 0.0
        self._done = asyncio.Event()

    async def measure(self, outstanding: int, seconds: float) -> Sample:
        """Keep ``outstanding`` messages in flight for ``seconds``."""
        self._latencies_us.clear()
        self._done.clear()
        self._from = perf_counter() + WARMUP_SECONDS
        self._until = self._from + seconds
        for _ in range(outstanding):
            self._sent_at.append(perf_counter())
            self._dealer.send(bytes(MESSAGE_BYTES), zmq.NOBLOCK)
        self.drain()
        await self._done.wait()
        return Sample.of(self._latencies_us, seconds)

    def drain(self) -> None:
        """Receive all pending replies, and send a new message for each one until the measurement is over."""
        receive, send, sent_at = self._dealer.recv, self._dealer.send, self._sent_at
        try:
            while True:
                message = receive(zmq.NOBLOCK)
                now, started_at = perf_counter(), sent_at.popleft()
                if now < self._until:
                    if now >= self._from:
                        self._latencies_us.append((now - started_at) * 1e6)
                    sent_at.append(now)
                    send(message, zmq.NOBLOCK)
                elif not sent_at:
                    self._done.set()
        except zmq.Again:
            return


async def serve(port: int) -> None:
    """Serve commands of the form ``{outstanding, seconds}``."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    dealer = context.socket(zmq.DEALER)
    dealer.setsockopt(zmq.LINGER, 0)
    dealer.set_hwm(0)
    dealer.connect(f"tcp://{HOST}:{port}")
    load = EchoLoad(dealer)
    loop = asyncio.get_running_loop()
    loop.add_reader(dealer.fileno(), load.drain)

    async def answer(request: Request) -> Sample:
        return await load.measure(int(number(request, "outstanding")), number(request, "seconds"))

    await serve_requests(answer)
    loop.remove_reader(dealer.fileno())
    context.destroy(0)


if __name__ == "__main__":
    run(serve(int(sys.argv[1])))
