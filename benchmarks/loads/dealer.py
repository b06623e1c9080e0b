"""A load generator on plain sockets: ``python -m benchmarks.loads.dealer ADDRESS,…``.

It represents a minimal client in any language. It has one DEALER socket per node and uses only the documented protocol,
with no routing table, batching or causal context. Requests go to the nodes in round-robin order, so every node
coordinates writes to every key.
"""

import asyncio
import sys
from collections.abc import Iterator
from itertools import cycle
from random import Random
from time import perf_counter
from typing import Any

import cbor2
import zmq

from benchmarks.harness.measurement import (
    KEYS,
    OPEN_LOOP_KEYS,
    OPEN_LOOP_PUT_SHARE,
    OPEN_LOOP_RATE,
    VALUE_BYTES,
    WARMUP_SECONDS,
    BenchmarkError,
    Sample,
)
from benchmarks.loads.command_loop import Request, number, serve_requests

_KEYS = [b"deal-%012d" % index for index in range(KEYS)]
_VALUE = b"v" * VALUE_BYTES
_FILL_BATCH_KEYS = 500
_TIMEOUT_MS = 10_000


class DealerLoad:
    """The sockets of the load generator and its requests in flight."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], addresses: str) -> None:
        self._poller = zmq.Poller()
        self._sockets: list[zmq.Socket[bytes]] = []
        for address in addresses.split(","):
            socket = context.socket(zmq.DEALER)
            socket.setsockopt(zmq.LINGER, 0)
            socket.connect(address)
            self._poller.register(socket, zmq.POLLIN)
            self._sockets.append(socket)
        self._next_socket = cycle(self._sockets)
        self._sent_at: dict[int, float] = {}
        self._ids = 0
        self._random = Random().random

    def fill(self, keys: int) -> None:
        """Write the first ``keys`` keys once.

        Raises:
            BenchmarkError: A put failed, or a node did not respond.
        """
        for first in range(0, keys, _FILL_BATCH_KEYS):
            self._send("mput", _KEYS[first : first + _FILL_BATCH_KEYS])
            ready = self._poller.poll(_TIMEOUT_MS)
            failures = _failures(self._receive(ready[0][0])[0]) if ready else ["a node did not respond"]
            if failures:
                raise BenchmarkError(f"the keys could not be written: {failures[0]}")

    def measure(self, op: str, outstanding: int, seconds: float) -> Sample:
        """Keep ``outstanding`` operations in flight for ``seconds``."""
        begin = perf_counter() + WARMUP_SECONDS
        end = begin + seconds
        latencies_us: list[float] = []
        errors, last_error = 0, ""
        for _ in range(outstanding):
            self._send(op, [self._random_key()])
        while self._sent_at:
            ready = self._poller.poll(_TIMEOUT_MS)
            if not ready:
                errors, last_error = errors + len(self._sent_at), "no reply for ten seconds"
                self._sent_at.clear()
            for reply, sent_at in self._pending_replies(ready):
                now = perf_counter()
                if failed := _failures(reply):
                    errors, last_error = errors + len(failed), str(failed[0])
                elif begin <= now < end:
                    latencies_us.append((now - sent_at) * 1e6)
                if now < end:
                    self._send(op, [self._random_key()])
        return Sample.of(latencies_us, seconds, errors, last_error)

    def measure_open_loop(self, seconds: float) -> dict[str, Sample]:
        """Send gets and puts at random times for ``seconds``, and return a sample for each of the two operations."""
        random = Random()
        ops: dict[int, str] = {}
        latencies_us: dict[str, list[float]] = {"get": [], "put": []}
        errors: dict[str, list[str]] = {"get": [], "put": []}
        due = perf_counter()
        end = due + seconds
        while (due < end or ops) and perf_counter() < end + _TIMEOUT_MS / 1000:
            while due <= perf_counter() and due < end:
                op = "put" if random.random() < OPEN_LOOP_PUT_SHARE else "get"
                self._send(op, [_KEYS[random.randrange(OPEN_LOOP_KEYS)]])
                ops[self._ids] = op
                due += random.expovariate(OPEN_LOOP_RATE)
            # The poller counts whole milliseconds. Rounding down would make this loop spin.
            ready = self._poller.poll(max(int((due - perf_counter()) * 1000), 0) + 1)
            for reply, sent_at in self._pending_replies(ready):
                op = ops.pop(reply["id"])
                if failed := _failures(reply):
                    errors[op].append(str(failed[0]))
                else:
                    latencies_us[op].append((perf_counter() - sent_at) * 1e6)
        if ops:
            raise BenchmarkError(f"{len(ops)} requests got no reply for ten seconds")
        return {
            op: Sample.of(latencies_us[op], seconds, len(errors[op]), "".join(errors[op][-1:])) for op in latencies_us
        }

    def _random_key(self) -> bytes:
        return _KEYS[int(self._random() * KEYS)]

    def _send(self, op: str, keys: list[bytes]) -> None:
        self._ids += 1
        request: dict[str, object] = {"id": self._ids, "op": op}
        if op == "mput":
            request |= {"keys": keys, "values": [_VALUE] * len(keys)}
        elif op == "put":
            request |= {"key": keys[0], "value": _VALUE}
        else:
            request["key"] = keys[0]
        self._sent_at[self._ids] = perf_counter()
        next(self._next_socket).send(cbor2.dumps(request))

    def _pending_replies(self, ready: list[tuple[Any, int]]) -> Iterator[tuple[dict[str, Any], float]]:
        for socket, _ in ready:
            while socket.getsockopt(zmq.EVENTS) & zmq.POLLIN:
                yield self._receive(socket)

    def _receive(self, socket: zmq.Socket[bytes]) -> tuple[dict[str, Any], float]:
        reply: dict[str, Any] = cbor2.loads(socket.recv())
        return reply, self._sent_at.pop(reply["id"])


def _failures(reply: dict[str, Any]) -> list[object]:
    return list(reply.get("errors", ())) if reply["ok"] else [reply["error"]]


async def serve(addresses: str) -> None:
    """Serve the commands ``{op: fill, keys}``, ``{op: mixed, seconds}`` and ``{op: OP, outstanding, seconds}``."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    load = DealerLoad(context, addresses)

    async def answer(request: Request) -> Sample | dict[str, Sample] | None:
        if request["op"] == "fill":
            load.fill(int(number(request, "keys")))
            return None
        if request["op"] == "mixed":
            return load.measure_open_loop(number(request, "seconds"))
        return load.measure(str(request["op"]), int(number(request, "outstanding")), number(request, "seconds"))

    await serve_requests(answer)
    context.destroy(0)


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1]))
