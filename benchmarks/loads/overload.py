"""The kvbus load of the overload benchmark. It writes new keys through plain sockets and retries nothing."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from itertools import cycle
from random import expovariate, randbytes
from time import monotonic
from typing import Any

import cbor2
import zmq

from benchmarks.harness.measurement import VALUE_BYTES

CONNECTIONS, KEYS_IN_FLIGHT = 12, 1536
DEADLINE_SECONDS, WARMUP_SECONDS = 2, 3
_NAME = b"#" * 16
_SENDS_PER_POLL = 256


def offer(addresses: Sequence[str], batch: int, rate: float, seconds: float) -> Counter[str]:
    """Send ``rate`` keys per second at random times, or run a closed loop if ``rate`` is 0.

    Return counts of keys. ``completed`` counts the timely successes that arrived during the measurement. ``succeeded``
    and ``refused`` count the timely replies for the keys that were ``sent`` during the measurement.
    """
    template, counts, in_flight = _template(batch), Counter[str](), dict[bytes, float]()
    with zmq.Context() as context, ExitStack() as stack:
        sockets, poller = [stack.enter_context(context.socket(zmq.DEALER)) for _ in range(CONNECTIONS)], zmq.Poller()
        for socket, address in zip(sockets, cycle(addresses)):
            socket.linger = socket.sndhwm = socket.rcvhwm = 0
            socket.connect(address)
            poller.register(socket, zmq.POLLIN)
        due, turns = monotonic(), cycle(sockets)
        start, end = due + WARMUP_SECONDS, due + WARMUP_SECONDS + seconds
        while (now := monotonic()) < end + (DEADLINE_SECONDS if in_flight else 0):
            for _ in range(_SENDS_PER_POLL if rate else KEYS_IN_FLIGHT // batch - len(in_flight)):
                if not due <= now < end:
                    break
                name = randbytes(8).hex().encode()
                next(turns).send(template.replace(_NAME, name))
                in_flight[name] = now
                counts["sent"] += batch * (now >= start)
                due += expovariate(rate / batch) if rate else 0
            for reply in _replies(poller):
                sent_at, now = in_flight.pop(reply["id"]), monotonic()
                if now - sent_at > DEADLINE_SECONDS:
                    continue
                errors = [error for _, error in reply.get("errors", ())] if reply["ok"] else [reply["error"]] * batch
                if start <= now < end:
                    counts["completed"] += batch - len(errors)
                if sent_at >= start:
                    counts["succeeded"] += batch - len(errors)
                    counts["refused"] += sum(error["definite"] for error in errors)
    return counts


def _template(batch: int) -> bytes:
    """Return a request whose id and keys one ``replace`` fills in, which leaves the CPU to the nodes."""
    keys, value = [b"%s/%d" % (_NAME, number) for number in range(batch)], b"v" * VALUE_BYTES
    single, many = (
        {"op": "put", "key": keys[0], "value": value},
        {"op": "mput", "keys": keys, "values": [value] * batch},
    )
    return cbor2.dumps({"id": _NAME, **(many if batch > 1 else single), "deadline_ms": DEADLINE_SECONDS * 1000})


def _replies(poller: zmq.Poller) -> Iterator[Any]:
    for socket, _ in poller.poll(1):
        with suppress(zmq.Again):
            while True:
                yield cbor2.loads(socket.recv(zmq.NOBLOCK))
