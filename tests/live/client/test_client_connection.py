"""A client connection belongs to one node and never delivers messages to a later node at the same address."""

from collections.abc import Iterator
from contextlib import closing
from os import urandom

import pytest
import zmq

from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.retrying_machine import new_machine
from kvbus.client.settings import ClientSettings
from kvbus.client.transport.connection import DealerConnection
from kvbus.client.transport.credentials import Credentials
from kvbus.client.transport.sockets import SocketPool
from tests.live.polling import wait_for
from tests.live.ports import free_base_port

Context = zmq.Context[zmq.Socket[bytes]]


@pytest.fixture
def context() -> Iterator[Context]:
    context: Context = zmq.Context()
    yield context
    context.destroy(0)


@pytest.fixture
def address() -> str:
    """Return an address on which nothing listens yet."""
    return f"tcp://127.0.0.1:{free_base_port(1)}"


def node_at(context: Context, address: str) -> zmq.Socket[bytes]:
    """Bind a ROUTER socket, as a node does."""
    node = context.socket(zmq.ROUTER)
    node.setsockopt(zmq.LINGER, 0)
    node.bind(address)
    return node


def wait_for_state(connection: DealerConnection, state: LinkState) -> None:
    wait_for(
        lambda: state in connection.changes(),
        lambda: f"the connection did not become {state}",
        seconds=10,
        pause_seconds=0.005,
    )


def heard(node: zmq.Socket[bytes]) -> list[bytes]:
    """Wait for a first message, then return all bodies that arrive until the socket is quiet."""
    bodies: list[bytes] = []
    while node.poll(5000 if not bodies else 100):
        bodies.append(node.recv_multipart()[-1])
    return bodies


def test_send_fails_if_the_node_was_never_reachable(context: Context, address: str) -> None:
    connection = DealerConnection(context, address, address, Credentials(""))
    assert [connection.send(b"early %d" % number) for number in range(3)] == [False] * 3
    wait_for_state(connection, LinkState.DOWN)
    connection.close()


def test_lost_connection_never_reaches_a_new_node_at_the_same_address(context: Context, address: str) -> None:
    with node_at(context, address) as node:
        connection = DealerConnection(context, address, address, Credentials(""))
        wait_for_state(connection, LinkState.CONNECTED)
        assert connection.send(b"before")
        assert heard(node) == [b"before"]
    wait_for_state(connection, LinkState.DOWN)
    with node_at(context, address) as node:
        assert not node.poll(300)
        assert not connection.send(b"after")
    connection.close()


@pytest.mark.parametrize(("failure_timeout_ms", "repeated"), [(1000, (1000, 4000)), (20_000, (20_000, 80_000))])
def test_only_a_repeated_attempt_to_connect_gets_more_time(address, failure_timeout_ms, repeated) -> None:
    settings, timeouts = ClientSettings(key="", failure_timeout_ms=failure_timeout_ms), []

    def record(connection: DealerConnection) -> None:
        timeouts.append((connection.socket.connect_timeout, connection.socket.handshake_ivl))

    def has_tried_three_times() -> bool:
        pool.reconcile()
        for connection in list(pool.connections.values()):
            pool.read_events(connection)
        return len(timeouts) >= 3

    machine = new_machine([address], settings, urandom, client_name="test", node_offset=0)
    with closing(SocketPool(machine, record, lambda connection: None, settings)) as pool:
        wait_for(has_tried_three_times, lambda: f"the attempts were {timeouts}", seconds=10, pause_seconds=0.005)
    assert timeouts[:3] == [(1000, 2000), repeated, repeated]
