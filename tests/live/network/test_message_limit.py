"""A node closes a connection whose message never ends, and no other connection."""

import os
import socket
import sys
from contextlib import closing
from itertools import count

import pytest

from kvbus.core.metrics import Metrics
from kvbus.core.tick import Tick
from kvbus.runtime.transport import message_limit
from kvbus.runtime.transport.kernel_connections import received_bytes_by_descriptor
from kvbus.runtime.transport.zmq_transport import Addresses
from tests.live.polling import wait_for
from tests.live.transports import loopback_topology, open_transport

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the bytes of a connection")

MIB = 1 << 20
MORE, LONG, COMMAND = 1, 2, 4
TOTAL_MIB = 100
"""This exceeds the limit of every port."""


def frame(flags, size):
    return bytes([flags | LONG]) + size.to_bytes(8) + bytes(size)


def connect(address, kind):
    """Return a TCP connection that has completed the handshake of ZMTP 3.1. Source: ZeroMQ RFC 37."""
    host, _, port = address.removeprefix("tcp://").partition(":")
    connection = socket.create_connection((host, port), 10)
    connection.sendall(b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0"))
    received = b""
    while b"READY" not in received:
        received += connection.recv(4096)
    ready = b"\x05READY\x0bSocket-Type" + len(kind).to_bytes(4) + kind
    connection.sendall(bytes([COMMAND, len(ready)]) + ready)
    return connection


class Node:
    """A transport whose memory seems to grow all the time, so that each poll checks the connections."""

    def __init__(self, monkeypatch, *, shares_port=False):
        monkeypatch.setattr(message_limit, "resident_meter", lambda: count(0, 32 * MIB).__next__)
        monkeypatch.setattr("kvbus.runtime.transport.back_pressure.MAX_UNREAD_BYTES", 1000 * MIB)
        monkeypatch.setattr("kvbus.runtime.transport.sockets.SocketSettings.for_failure_timeout", without_heartbeats)
        topology = loopback_topology(["n1"])
        self.member = member = topology.members[0]
        peer = member.client.replace("127.0.0.1", "127.0.0.2") if shares_port else member.peer
        listen = Addresses(client=member.client, peer=peer, gossip=member.gossip)
        self.transport = open_transport(topology, 0, Metrics(), listen=listen)

    def connect(self, port):
        return connect(getattr(self.member, port), b"SUB" if port == "gossip" else b"DEALER")

    def receive(self):
        self.transport.poll(0.0)
        self.transport.receive(Tick(0.0, 0))


def without_heartbeats(settings, timeout_ms):
    return type(settings)(message_bytes=settings.message_bytes, heartbeat_ms=0)


@pytest.fixture
def node(monkeypatch):
    node = Node(monkeypatch)
    with closing(node.transport):
        yield node


def is_open(connection):
    connection.setblocking(False)
    try:
        while connection.recv(1 << 16):
            pass
    except BlockingIOError:
        return True
    except ConnectionResetError:
        pass
    return False


@pytest.mark.parametrize("port", ["client", "peer", "gossip"])
def test_endless_message_closes_its_connection(node, port):
    def send_endless_message():
        for _ in range(TOTAL_MIB):
            connection.sendall(frame(MORE, MIB))
            node.receive()

    with node.connect(port) as connection, pytest.raises(ConnectionError):
        send_endless_message()


@pytest.mark.parametrize("port", ["client", "peer"])
def test_messages_that_the_node_takes_do_not_add_up(node, port):
    with node.connect(port) as connection:
        connection.sendall(frame(0, MIB))
        number = connection.getpeername()[1]
        received = wait_for(lambda: {fd: n for fd, n in received_bytes_by_descriptor(number, 0).items() if n > MIB})
        # Back-pressure holds such a duplicate of a paused connection, on which no message arrives.
        with socket.socket(fileno=os.dup(*received)):
            for _ in range(TOTAL_MIB):
                connection.sendall(frame(0, MIB))
                node.receive()
        assert is_open(connection)


@pytest.mark.parametrize("port", ["client", "peer"])
def test_messages_that_wait_for_the_node_do_not_add_up(node, port):
    with node.connect(port) as connection:
        for _ in range(TOTAL_MIB):
            connection.sendall(frame(0, MIB))
            node.transport.poll(0.0)
        assert is_open(connection)


def test_messages_do_not_add_up_for_another_listener_with_the_same_port_number(monkeypatch):
    node = Node(monkeypatch, shares_port=True)
    with closing(node.transport), node.connect("client") as connection:
        for _ in range(TOTAL_MIB):
            connection.sendall(frame(0, MIB))
            node.receive()
        assert is_open(connection)


def test_bytes_at_the_rate_of_heartbeats_do_not_add_up(node):
    with node.connect("client") as connection:
        for hour in range(TOTAL_MIB):
            connection.sendall(frame(MORE, MIB))
            node.transport.poll(hour * 3600.0)
        assert is_open(connection)
