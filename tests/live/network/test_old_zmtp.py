"""Every port of a node closes a connection that does not speak ZMTP 3. Sources: ZeroMQ RFCs 13 and 15."""

import socket
from contextlib import closing, suppress

import pytest

from kvbus.core.metrics import Metrics
from tests.live.transports import loopback_topology, open_transport

SIGNATURE = b"\xff" + (1).to_bytes(8) + b"\x7f"
DEALER, SUB = b"\x05", b"\x02"


@pytest.mark.parametrize("port", ["client", "peer", "gossip"])
@pytest.mark.parametrize("protocol", ["http", "zmtp1", "zmtp2"])
def test_port_closes_a_connection_without_a_greeting_of_version_3(port, protocol):
    kind = SUB if port == "gossip" else DEALER
    greeting = {
        "http": b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\n",
        "zmtp1": SIGNATURE + b"\x00" + kind,
        "zmtp2": SIGNATURE + b"\x01" + kind + b"\x00\x00",
    }[protocol]
    topology = loopback_topology(["n1"])
    host, _, number = getattr(topology.members[0], port).removeprefix("tcp://").partition(":")
    received = b""
    with closing(open_transport(topology, 0, Metrics())), socket.create_connection((host, number), 3) as connection:
        connection.sendall(greeting)
        # A connection that stays open raises TimeoutError.
        with suppress(ConnectionResetError):
            while data := connection.recv(4096):
                received += data
    assert len(received) <= len(SIGNATURE) + 2
