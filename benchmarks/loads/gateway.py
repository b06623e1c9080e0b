"""A closed-loop load of GET and SET commands, with or without pipelining: ``python -m benchmarks.loads.gateway PORT``.

Each connection sends a pipeline and waits for all its replies, as ``redis-benchmark -P`` does. The requests are encoded
in advance, and the replies are compared with the expected bytes, so that this process needs little CPU time.
"""

import asyncio
import sys
from contextlib import ExitStack, closing
from random import Random
from socket import socket
from time import perf_counter

from benchmarks.harness.event_loop import run
from benchmarks.harness.measurement import GRACE_SECONDS, KEYS, VALUE_BYTES, WARMUP_SECONDS, BenchmarkError, Sample
from benchmarks.harness.processes import HOST
from benchmarks.loads import one_in_flight
from benchmarks.loads.command_loop import Request, number, serve_requests

PIPELINE = 64
_VALUE = b"$%d\r\n%b\r\n" % (VALUE_BYTES, b"v" * VALUE_BYTES)
_REPLIES = {"put": b"+OK\r\n", "get": _VALUE}


class GatewayLoad:
    """The encoded requests for every key, and the gateway that receives them."""

    def __init__(self, port: int) -> None:
        self._port = port
        keys = [b"$17\r\ngate-%012d\r\n" % index for index in range(KEYS)]
        self._requests = {
            "put": [b"*3\r\n$3\r\nSET\r\n" + key + _VALUE for key in keys],
            "get": [b"*2\r\n$3\r\nGET\r\n" + key for key in keys],
        }

    async def fill(self) -> None:
        """Write every key once."""
        reader, writer = await asyncio.open_connection(HOST, self._port)
        with closing(writer):
            for start in range(0, KEYS, 8 * PIPELINE):
                await _exchange(reader, writer, "put", self._requests["put"][start : start + 8 * PIPELINE])

    async def measure(self, op: str, outstanding: int, seconds: float) -> Sample:
        """Keep ``outstanding`` commands in flight for ``seconds``. A command's latency is that of its pipeline."""
        start = perf_counter() + WARMUP_SECONDS
        connections = outstanding // PIPELINE
        latencies_us: list[float] = []

        async def work(requests: list[bytes]) -> None:
            choices = Random().choices
            reader, writer = await asyncio.open_connection(HOST, self._port)
            with closing(writer):
                while (started_at := perf_counter()) < start + seconds:
                    await _exchange(reader, writer, op, choices(requests, k=PIPELINE))
                    if start <= (now := perf_counter()) < start + seconds:
                        latencies_us.extend([(now - started_at) * 1e6] * PIPELINE)

        async with asyncio.timeout(seconds + GRACE_SECONDS):
            await asyncio.gather(*(work(self._requests[op][first::connections]) for first in range(connections)))
        return Sample.of(latencies_us, seconds)

    def measure_without_pipelining(self, op: str, clients: int, seconds: float) -> Sample:
        """Keep one command in flight on each of ``clients`` connections for ``seconds``."""
        expected = _REPLIES[op]

        def split(connection: socket, data: bytes) -> tuple[bytes | None, bytes]:
            return (None, data) if len(data) < len(expected) and expected.startswith(data) else (data, b"")

        requests = [(0, request) for request in self._requests[op]]
        workload = one_in_flight.Workload(requests=requests, split=split, is_success=lambda reply: reply == expected)
        with ExitStack() as stack:
            connections = [[stack.enter_context(one_in_flight.connect(HOST, self._port))] for _ in range(clients)]
            return one_in_flight.measure(connections, workload, seconds)


async def _exchange(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, op: str, requests: list[bytes]) -> None:
    writer.write(b"".join(requests))
    expected = _REPLIES[op] * len(requests)
    while expected:
        received = await reader.read(len(expected))
        if not received or not expected.startswith(received):
            raise BenchmarkError(f"the gateway sent an unexpected reply: {received.replace(_REPLIES[op], b'')[:300]!r}")
        expected = expected[len(received) :]


async def serve(port: int) -> None:
    """Serve the commands ``{op: fill}`` and ``{op: put | get, outstanding, way, seconds}``."""
    load = GatewayLoad(port)

    async def answer(request: Request) -> Sample | None:
        if request["op"] == "fill":
            await load.fill()
            return None
        arguments = str(request["op"]), int(number(request, "outstanding")), number(request, "seconds")
        if request["way"] == "no pipelining":
            return load.measure_without_pipelining(*arguments)
        return await load.measure(*arguments)

    await serve_requests(answer)


if __name__ == "__main__":
    run(serve(int(sys.argv[1])))
