"""A reply goes to the connection that asked, even if another connection has its routing id by then."""

from contextlib import ExitStack
from time import monotonic, sleep

import pytest
import zmq
from cbor2 import dumps, loads

from kvbus.client.transport.credentials import Credentials
from kvbus.core.metrics import Metrics
from kvbus.core.tick import Tick
from kvbus.security import new_keys
from tests.live.transports import loopback_topology, open_transport


class Port:
    """The transport of one node. The test decides when each request is answered."""

    def __init__(self, stack, keys):
        topology = loopback_topology(["n1"])
        self.transport = open_transport(topology, 0, Metrics(), keys=keys)
        stack.callback(self.transport.close)
        self._stack = stack
        self._context = stack.enter_context(zmq.Context())
        self._address = topology.members[0].client
        self._credentials = Credentials("" if keys is None else keys / "admin.key")
        self.requests = {}
        self.disconnected = set()

    def connect(self, routing_id=None):
        socket = self._context.socket(zmq.DEALER)
        self._stack.callback(socket.close, 0)
        socket.immediate = 1
        if routing_id is not None:
            socket.routing_id = routing_id
        self._credentials.apply_to(socket)
        socket.connect(self._address)
        # The node reads no request during the handshake.
        while not socket.poll(5, zmq.POLLOUT):
            self.transport.poll(monotonic())
        return socket

    def receive(self):
        tick = Tick(0.0, 0)
        self.transport.receive(tick)
        self.requests |= {request.call.id: request.call for request in tick.node_requests}
        self.disconnected -= {request.call.origin.routing_id for request in tick.node_requests}
        self.disconnected |= set(tick.disconnected)
        if self.transport.has_pending_input:
            self.receive()

    def run(self, seconds):
        until = monotonic() + seconds
        while monotonic() < until:
            self.receive()
            sleep(0.005)

    def ask(self, socket, request_id):
        socket.send(dumps({"id": request_id, "op": "ping"}))
        return self.request(request_id)

    def request(self, request_id):
        give_up = monotonic() + 10
        while request_id not in self.requests:
            assert monotonic() < give_up, "the request did not arrive"
            self.receive()
        return self.requests[request_id]

    def first_reply(self, socket, *calls):
        """Answer the calls in order, and return the id of the first reply that the socket receives."""
        for call in calls:
            call.fields = {}
            self.transport.send_replies([call])
        assert socket.poll(10_000)
        return loads(socket.recv())["id"]


@pytest.fixture(params=["plain", "secured"])
def port(request, tmp_path):
    keys = tmp_path / "keys" if request.param == "secured" else None
    if keys is not None:
        new_keys.make_cluster(keys)
    with ExitStack() as stack:
        yield Port(stack, keys)


@pytest.mark.parametrize("routing_id", [b"worker", b"\0like"])
def test_a_new_connection_gets_no_reply_to_an_earlier_one(port, routing_id):
    first = port.connect(routing_id)
    earlier = port.ask(first, 1)
    first.close()
    port.run(0.3)
    second = port.connect(routing_id)
    own = port.ask(second, 2)
    assert port.first_reply(second, earlier, own) == 2
    assert port.transport.counters()["dropped_replies_total"] == 1
    # Queues, the order of operations and back-pressure use this name.
    assert earlier.origin.routing_id != own.origin.routing_id


def test_an_idle_node_answers_a_client_that_reconnects_with_its_routing_id(port):
    first = port.connect(b"worker")
    port.ask(first, 1)
    first.close()
    sleep(0.2)
    port.receive()
    sleep(0.2)
    second = port.connect(b"worker")
    second.send(dumps({"id": 2, "op": "ping"}))
    sleep(0.2)
    assert port.first_reply(second, port.request(2)) == 2


def test_a_new_connection_gets_no_reply_before_its_first_request(port):
    first = port.connect(b"worker")
    earlier = port.ask(first, 1)
    first.close()
    port.run(0.3)
    second = port.connect(b"worker")
    port.run(0.1)
    earlier.fields = {}
    port.transport.send_replies([earlier])
    assert port.first_reply(second, port.ask(second, 2)) == 2


def test_a_request_that_is_read_after_its_connection_closed_gets_no_reply(port):
    first = port.connect(b"worker")
    first.send(dumps({"id": 1, "op": "ping"}))
    first.close(5000)
    sleep(0.3)
    earlier = port.request(1)
    port.run(0.3)
    second = port.connect(b"worker")
    assert port.first_reply(second, earlier, port.ask(second, 2)) == 2


@pytest.mark.parametrize("port", ["secured"], indirect=True)
def test_a_reused_file_descriptor_does_not_revive_a_closed_connection(port):
    first = port.connect(b"worker")
    first.send(dumps({"id": 1, "op": "ping"}))
    first.close(5000)
    sleep(0.3)
    bystander = port.connect()
    earlier = port.request(1)
    port.run(0.3)
    second = port.connect(b"worker")
    assert port.first_reply(second, earlier, port.ask(second, 2)) == 2
    assert port.first_reply(bystander, port.ask(bystander, 3)) == 3


def test_requests_keep_their_client_when_the_connection_closes_between_them(port):
    """Operations of one client on one key are ordered by the client's name."""
    first = port.connect()
    earlier = port.ask(first, 1)
    first.send(dumps({"id": 2, "op": "ping"}))
    first.close(5000)
    sleep(0.3)
    port.ask(port.connect(), 3)
    assert port.request(2).origin.routing_id == earlier.origin.routing_id


@pytest.mark.parametrize("is_read_first", [True, False])
def test_the_node_learns_of_a_disconnect_no_earlier_than_of_the_last_request(port, is_read_first):
    """Otherwise a watch that is read after its connection closed would wait until its deadline."""
    client = port.connect()
    port.ask(client, 1)
    client.send(dumps({"id": 2, "op": "ping"}))
    if is_read_first:
        port.request(2)
    client.close(5000)
    sleep(0.2)
    port.run(0.2)
    assert port.requests[2].origin.routing_id in port.disconnected


def test_a_disconnect_is_reported_again_with_requests_that_waited_for_their_turn(port):
    client = port.connect()
    for request_id in range(900):
        client.send(dumps({"id": request_id, "op": "ping"}))
    client.close(5000)
    sleep(0.3)
    assert port.request(899).origin.routing_id in port.disconnected
