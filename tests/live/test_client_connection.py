"""One connection to one node: nothing in it goes to a node that comes later."""

from __future__ import annotations

from collections.abc import Iterator
from time import monotonic, sleep

import pytest
import zmq

from kvbus.client.machine.node_selection import LinkState
from kvbus.client.transport.connection import Connection
from kvbus.client.transport.credentials import Credentials
from tests.live.ports import free_base_port

Context = zmq.Context[zmq.Socket[bytes]]


@pytest.fixture
def context() -> Iterator[Context]:
    context: Context = zmq.Context()
    yield context
    context.destroy(0)


@pytest.fixture
def address() -> str:
    """Give an address at which nobody listens yet."""
    return f"tcp://127.0.0.1:{free_base_port(1)}"


def node_at(context: Context, address: str) -> zmq.Socket[bytes]:
    """Listen as a node does."""
    node = context.socket(zmq.ROUTER)
    node.setsockopt(zmq.LINGER, 0)
    node.bind(address)
    return node


def wait_for(connection: Connection, state: LinkState) -> None:
    give_up = monotonic() + 10
    while state not in connection.changes():
        assert monotonic() < give_up, f"the connection did not become {state}"
        sleep(0.005)


def heard(node: zmq.Socket[bytes]) -> list[bytes]:
    """Return what arrived, as soon as something did and nothing more comes."""
    bodies: list[bytes] = []
    while node.poll(5000 if not bodies else 100):
        bodies.append(node.recv_multipart()[-1])
    return bodies


def test_a_request_to_a_node_that_never_came_is_refused(context: Context, address: str) -> None:
    connection = Connection(context, address, address, Credentials(""))
    assert [connection.send(b"early %d" % number) for number in range(3)] == [False] * 3
    wait_for(connection, LinkState.DOWN)
    connection.close()


def test_a_connection_to_a_node_that_went_never_reaches_who_comes_after_it(context: Context, address: str) -> None:
    with node_at(context, address) as node:
        connection = Connection(context, address, address, Credentials(""))
        wait_for(connection, LinkState.CONNECTED)
        assert connection.send(b"before")
        assert heard(node) == [b"before"]
    wait_for(connection, LinkState.DOWN)
    with node_at(context, address) as node:
        assert not node.poll(300)
        assert not connection.send(b"after")
    connection.close()
