"""A raw protocol client for simulations. It sends one request per frame to one node and never retries."""

from collections.abc import Callable, Mapping
from functools import partial
from itertools import count

from kvbus.client.failures import Unreachable
from kvbus.sim.client import Port
from kvbus.sim.network import Network
from kvbus.sim.timeline import Timeline
from kvbus.wire.cbor import decode_map, dumps
from kvbus.wire.client_replies import error_map

Fields = Mapping[str, object]
Then = Callable[[Fields | None], object]
"""A callback that receives the reply, or None if no reply arrived and the outcome is unknown."""

_UNSENT = {"ok": False, "error": error_map(Unreachable("there is no connection to the node"))}


class PlainClient:
    """A client that is connected to ``node``. A network partition never separates the client from that node.

    ``end`` is the client's network endpoint.
    """

    def __init__(self, end: int, node: int, timeline: Timeline, network: Network, port: Port) -> None:
        self.end = end
        self._timeline = timeline
        self._network = network
        self._port = port
        self._ids = count(1)
        self._in_flight: dict[int, Then] = {}
        network.colocate(end, node)
        network.attach(end)
        self._connection = network.connect(end, node, greet=lambda: True, on_change=self._link_changed)
        self.node = node

    def move_to(self, node: int) -> None:
        """Reconnect to another node. From now on, a network partition never separates the client from the new node."""
        self._network.disconnect(self._connection)
        self._link_changed(False)
        self._network.colocate(self.end, node)
        self._connection = self._network.connect(self.end, node, greet=lambda: True, on_change=self._link_changed)
        self.node = node

    def ask(self, fields: Fields, then: Then, *, patience: float) -> None:
        """Send a request. The callback ``then`` is called exactly once, after at most ``patience`` seconds."""
        number, connection = next(self._ids), self._connection
        body = dumps({"id": number, **fields})
        arrive = partial(self._port.deliver, connection.acceptor, self.end, connection.session_number, body)
        if not self._network.send(connection, True, arrive):
            then(_UNSENT)
            return
        self._in_flight[number] = then
        self._timeline.at(self._timeline.now + patience, partial(self._complete, number, None))

    def deliver_reply(self, address: str, session_number: int, body: bytes) -> None:
        """Send a node's reply to this client. Drop the reply if the request's connection has been replaced."""
        if self._connection.session_number == session_number:
            self._network.send(self._connection, False, partial(self._received, body))

    def _received(self, body: bytes) -> None:
        reply = decode_map(body)
        number = reply["id"]
        assert isinstance(number, int), "a reply has its request's id"
        self._complete(number, reply)

    def _complete(self, number: int, reply: Fields | None) -> None:
        then = self._in_flight.pop(number, None)
        if then is not None:
            then(reply)

    def _link_changed(self, is_up: bool) -> None:
        if not is_up:
            for number in list(self._in_flight):
                self._complete(number, None)
