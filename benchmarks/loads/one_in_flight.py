"""A closed loop of many clients that each have one request in flight, as web workers do.

One thread drives plain TCP sockets with requests that were encoded in advance. The load generator shares the machine
with the servers, so it must cost as little as the compiled client of etcd does.
"""

import select
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from socket import IPPROTO_TCP, TCP_NODELAY, create_connection, socket
from time import perf_counter

from benchmarks.harness.measurement import WARMUP_SECONDS, BenchmarkError, Sample

_TIMEOUT_SECONDS = 10


@dataclass(frozen=True, kw_only=True, slots=True)
class Workload:
    """The requests that the clients choose from at random.

    Attributes:
        requests: Pairs of a route and an encoded request. A route is an index into a client's list of connections.
        split: A function that takes a connection and its unprocessed input. It returns the reply, or None if the
            reply is incomplete, and the remaining input.
        is_success: A function that returns whether a reply is the expected one.
    """

    requests: Sequence[tuple[int, bytes]]
    split: Callable[[socket, bytes], tuple[bytes | None, bytes]]
    is_success: Callable[[bytes], bool]


def connect(host: str, port: int) -> socket:
    """Return a connection that sends each request at once."""
    connection = create_connection((host, port), timeout=_TIMEOUT_SECONDS)
    connection.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
    return connection


def measure(clients: Sequence[Sequence[socket]], workload: Workload, seconds: float) -> Sample:
    """Keep one request of each client in flight for ``seconds``. A client is its connection for each route.

    Raises:
        BenchmarkError: A server closed a connection or stopped responding.
    """
    requests, split, is_success = workload.requests, workload.split, workload.is_success
    poller, random, count = select.poll(), Random().random, len(requests)
    owners = {each.fileno(): (number, each) for number, client in enumerate(clients) for each in client}
    unprocessed = dict.fromkeys(owners, b"")
    for descriptor, (_, connection) in owners.items():
        # A timeout would add a system call to every send and receive.
        connection.settimeout(None)
        poller.register(descriptor, select.POLLIN)
    sent_at = [0.0] * len(clients)

    def send(number: int, now: float) -> None:
        route, request = requests[int(random() * count)]
        sent_at[number] = now
        clients[number][route].sendall(request)

    begin = perf_counter() + WARMUP_SECONDS
    end, in_flight = begin + seconds, len(clients)
    latencies_us: list[float] = []
    errors, last_error = 0, b""
    for number in range(len(clients)):
        send(number, perf_counter())
    while in_flight:
        if perf_counter() > end + _TIMEOUT_SECONDS:
            raise BenchmarkError(f"{in_flight} requests got no reply for {_TIMEOUT_SECONDS} seconds")
        for descriptor, _ in poller.poll(1000):
            number, connection = owners[descriptor]
            if not (received := connection.recv(4096)):
                raise BenchmarkError("a server closed a connection")
            reply, unprocessed[descriptor] = split(connection, unprocessed[descriptor] + received)
            if reply is None:
                continue
            now = perf_counter()
            if not is_success(reply):
                errors, last_error = errors + 1, reply
            elif begin <= now < end:
                latencies_us.append((now - sent_at[number]) * 1e6)
            if now < end:
                send(number, now)
            else:
                in_flight -= 1
    return Sample.of(latencies_us, seconds, errors, repr(last_error[:300]) if errors else "")
