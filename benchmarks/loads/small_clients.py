"""Many separate clients with one request each: ``python -m benchmarks.loads.small_clients ADDRESS,…``.

Each client has its own connections and routes as the Python client does. It has a coordinator for each replica set,
and sends CP writes to the leader. The clients speak ZMTP 3.1 (https://rfc.zeromq.org/spec/37/) without libzmq, whose
I/O thread would take as much of the shared CPU as a node's.
"""

import sys
from collections.abc import Sequence
from contextlib import ExitStack
from socket import MSG_WAITALL, socket
from urllib.parse import urlsplit

import cbor2

from benchmarks.harness.event_loop import run
from benchmarks.harness.measurement import KEYS, VALUE_BYTES, Sample
from benchmarks.loads import one_in_flight
from benchmarks.loads.command_loop import Request, number, serve_requests
from kvbus import Client
from kvbus.client.machine.coordinators import Coordinators
from kvbus.client.machine.routing import RoutingTable

_VALUE = b"v" * VALUE_BYTES
_LONG, _COMMAND = 2, 4
_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0")
_READY = b"\x05READY\x0bSocket-Type\0\0\0\x06DEALER"
_OK = cbor2.dumps("ok") + cbor2.dumps(True)
_FILL_DEADLINE_MS = 60_000


class SmallClients:
    """The load generator for the ``keys`` of one keyspace."""

    def __init__(self, addresses: Sequence[str], keys: Sequence[bytes], keyspace: str = "default") -> None:
        self._addresses, self._keys, self._keyspace = addresses, keys, keyspace
        self._encoded: dict[str, list[bytes]] = {}
        self._partitions: list[int] = []

    def fill(self) -> None:
        """Write every key through three nodes, because the keys of many clients have several coordinators."""
        for address in self._addresses[:3]:
            with Client(address, routing="direct", keyspace=self._keyspace, deadline_ms=_FILL_DEADLINE_MS) as client:
                client.put_many(dict.fromkeys(self._keys, _VALUE), raise_on_error=True)

    def measure(self, op: str, clients: int, seconds: float) -> Sample:
        """Run ``clients`` clients that send the operation ``op`` for ``seconds``."""
        with Client(self._addresses) as client:
            table = RoutingTable.from_reply(client.topology())
        self._partitions = self._partitions or [table.first_partition(self._keyspace, key) for key in self._keys]
        # A route is a partition, and a client has one connection per node for all its routes.
        routes = dict(zip(self._partitions, self._keys, strict=True))
        leaders = table.leaders if op == "put" and self._keyspace in table.raft_keyspaces else {}
        route_numbers = {partition: at for at, partition in enumerate(routes)}
        expected = _VALUE if op == "get" else b""
        workload = one_in_flight.Workload(
            requests=list(zip(map(route_numbers.__getitem__, self._partitions), self._requests(op), strict=True)),
            split=_split,
            is_success=lambda reply: _OK in reply and expected in reply and b"degraded" not in reply,
        )
        with ExitStack() as stack:
            connections: list[list[socket]] = []
            for offset in range(clients):
                coordinators = Coordinators(table, frozenset(), offset).of_group
                nodes = [
                    leaders.get(partition) or coordinators[table.group_of(self._keyspace, key)]
                    for partition, key in routes.items()
                ]
                opened = {address: stack.enter_context(_connect(address)) for address in dict.fromkeys(nodes)}
                connections.append([opened[address] for address in nodes])
            return one_in_flight.measure(connections, workload, seconds)

    def _requests(self, op: str) -> list[bytes]:
        if op not in self._encoded:
            fields: dict[str, object] = {"value": _VALUE} if op == "put" else {}
            if self._keyspace != "default":
                fields["ks"] = self._keyspace
            self._encoded[op] = [_frame(cbor2.dumps({"id": 1, "op": op, "key": key, **fields})) for key in self._keys]
        return self._encoded[op]


def _frame(body: bytes, flags: int = 0) -> bytes:
    assert len(body) < 256, "the frame has the short form"
    return bytes([flags, len(body)]) + body


def _connect(address: str) -> socket:
    """Return a connection that has completed the handshake of a DEALER."""
    url = urlsplit(address)
    connection = one_in_flight.connect(str(url.hostname), int(url.port or 0))
    connection.settimeout(None)
    connection.sendall(_GREETING + _frame(_READY, _COMMAND))
    ready_bytes = connection.recv(len(_GREETING) + 2, MSG_WAITALL)[-1]
    connection.recv(ready_bytes, MSG_WAITALL)
    return connection


def _split(connection: socket, data: bytes) -> tuple[bytes | None, bytes]:
    """Return the reply in ``data`` and the remaining input, and answer the node's heartbeats."""
    reply = None
    while len(data) > 1:
        start, size = (9, int.from_bytes(data[1:9])) if data[0] & _LONG else (2, data[1])
        if len(data) < start + size:
            break
        flags, body, data = data[0], data[start : start + size], data[start + size :]
        if not flags & _COMMAND:
            reply = body
        elif body.startswith(b"\x04PING"):
            connection.sendall(_frame(b"\x04PONG", _COMMAND))
    return reply, data


async def serve(addresses: str) -> None:
    """Serve the commands ``{op: fill}`` and ``{op: put | get, outstanding, seconds}``."""
    load = SmallClients(addresses.split(","), [b"many-%012d" % index for index in range(KEYS)])

    async def answer(request: Request) -> Sample | None:
        if request["op"] == "fill":
            load.fill()
            return None
        return load.measure(str(request["op"]), int(number(request, "outstanding")), number(request, "seconds"))

    await serve_requests(answer)


if __name__ == "__main__":
    run(serve(sys.argv[1]))
