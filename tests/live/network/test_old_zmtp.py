"""A client that speaks ZMTP 2.0, as JeroMQ 0.3 does, gets its replies. Source: ZeroMQ RFC 15."""

from __future__ import annotations

import socket
from time import monotonic

from cbor2 import dumps

from kvbus.core.metrics import Metrics
from kvbus.core.tick import Tick
from kvbus.runtime.transport import client_connections
from tests.live.transports import loopback_topology, open_transport

# The signature, the revision 1, the socket type DEALER and an empty routing id.
GREETING = b"\xff" + (1).to_bytes(8) + b"\x7f\x01\x05\x00\x00"


def ping(transport, connection):
    """Send a request, and return the tick in which it arrives."""
    body = dumps({"id": 1, "op": "ping"})
    connection.sendall(bytes([0, len(body)]) + body)
    give_up, tick = monotonic() + 10, Tick(0.0, 0)
    while not tick.node_requests:
        assert monotonic() < give_up, "the request did not arrive"
        transport.receive(tick)
    return tick


def test_connection_is_answered_and_is_forgotten_only_after_a_long_silence(monkeypatch):
    topology, clock = loopback_topology(["n1"]), [0.0]
    monkeypatch.setattr(client_connections, "monotonic", lambda: clock[0], raising=False)
    transport = open_transport(topology, 0, Metrics())
    host, _, port = topology.members[0].client.removeprefix("tcp://").partition(":")
    try:
        with socket.create_connection((host, port), 5) as silent, socket.create_connection((host, port), 5) as active:
            silent.sendall(GREETING)
            active.sendall(GREETING)
            call = ping(transport, silent).node_requests[0].call
            name = ping(transport, active).node_requests[0].call.origin.routing_id
            clock[0] = 600.0
            assert not ping(transport, active).disconnected
            call.fields, received = {}, b""
            transport.send_replies([call])
            while b"ok" not in received:
                received += silent.recv(4096)
            clock[0] = 1000.0
            tick = ping(transport, active)
            assert (tick.node_requests[0].call.origin.routing_id, tick.disconnected) == (name, [call.origin.routing_id])
    finally:
        transport.close()
