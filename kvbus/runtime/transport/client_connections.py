"""Client connections: give each one a name that is never reused, and detect when it closes.

A ZeroMQ routing id does not identify a connection, because a client may choose the id of a client that has
disconnected. A socket monitor reports disconnects by file descriptor, and each message carries the descriptor that it
arrived on.

libzmq 4.3.5 reports a disconnect before it ends the connection's pipe (``stream_engine_base_t::error``). It frees the
routing id only after a receive has reached the end of that pipe (``pipe_t::process_delimiter``). The node reads the
monitor between receiving and replying, so a reply cannot reach a new client that reuses the routing id.

Descriptors are reused too. A connection may close, and a new connection may take its descriptor, before the node reads
the old connection's first request. In a secured cluster, the serial number of the handshake distinguishes the two
connections. Without credentials there is no such number, so the old connection counts as open until the new one closes.
"""

from itertools import count

import zmq

from kvbus.core.request import ClientDetails, ClientOrigin
from kvbus.core.tick import Tick
from kvbus.runtime.transport.authentication import HANDSHAKE_FAILED, Authenticator, handshake_serial
from kvbus.runtime.transport.sockets import monitor_events, open_monitor, signal_poller
from kvbus.wire.fragments import Reassembly

_ACCEPTED, _DISCONNECTED = int(zmq.EVENT_ACCEPTED), int(zmq.EVENT_DISCONNECTED)

_Sender = bytes | str
"""How a message identifies its connection: by the ZAP user id in a secured cluster, otherwise by the routing id."""


class ClientConnections:
    """The connections of the client socket. The socket must not be bound yet when this object is created.

    Attributes:
        monitor: The socket that becomes readable when a client connects or disconnects.
        routes: Maps the name of each open connection to its ZeroMQ routing id.
        reassemblies: Has an entry for the name of each connection that has sent a fragment.
        highest_descriptor: The highest descriptor that any connection has had.
        origin: A function that identifies the connection of a message, given the routing id and the first frame.
    """

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], socket: zmq.Socket[bytes], authenticator: Authenticator | None
    ) -> None:
        self.routes: dict[bytes, bytes] = {}
        self.reassemblies: dict[bytes, Reassembly] = {}
        self.origin = self._plain_origin if authenticator is None else self._secured_origin
        self.highest_descriptor = 0
        self._socket = socket
        self._authenticator = authenticator
        self.monitor = open_monitor(context, socket, "client", _ACCEPTED | _DISCONNECTED | HANDSHAKE_FAILED)
        self._names = count()
        self._origins: dict[_Sender, ClientOrigin] = {}
        self._senders_by_descriptor: dict[int, list[_Sender]] = {}
        # A closed connection may have unread requests. They must keep the connection's name, so that they are ordered
        # after the earlier requests of that connection.
        self._closed_senders: list[_Sender] = []
        self._closed_descriptors: set[int] = set()
        self._unreported: list[bytes] = []
        self._serial = 0
        self._serial_at_close: dict[int, int] = {}
        self._monitor_signals = signal_poller(self.monitor)
        self._read_monitor()

    def poll(self, *, is_drained: bool) -> bool:
        """Process disconnects. Call this after receiving requests and before sending replies.

        Args:
            is_drained: True if the last receive found the socket empty, so closed connections have no unread requests.

        Returns:
            True if the caller should receive again at once. ZeroMQ frees the routing id of a closed connection only
                when the socket has been drained.
        """
        if is_drained and self._closed_senders:
            for sender in self._closed_senders:
                self.reassemblies.pop(self._origins.pop(sender).routing_id, None)
            self._closed_senders.clear()
        if self._monitor_signals(0):
            self._read_monitor()
        return bool(self._closed_senders)

    def report_disconnects(self, tick: Tick) -> None:
        """Report closed connections in ``tick``, the input of the node's next step.

        The report lists the connections that have closed since the last call. A connection that closed earlier is
        listed again if ``tick.node_requests`` contains one of its requests.
        """
        for request in tick.node_requests:
            origin = request.call.origin
            if isinstance(origin, ClientOrigin) and origin.routing_id not in self.routes:
                self._unreported.append(origin.routing_id)
        if self._unreported:
            tick.disconnected, tick.is_routine, self._unreported = self._unreported, False, []

    def names_at(self, descriptor: int) -> list[bytes]:
        """Return the names under which the open connection with this descriptor has sent requests."""
        return [self._origins[sender].routing_id for sender in self._senders_by_descriptor.get(descriptor, ())]

    def next_serial(self) -> int:
        """Return the serial number for a new handshake.

        The number is higher than that of every earlier connection on the same descriptor.
        """
        self._read_monitor()
        self._serial += 1
        return self._serial

    def close(self) -> None:
        """Stop monitoring.

        Closing only the monitor's reading end is not enough, because libzmq's I/O thread would block on the next event.
        """
        self._socket.disable_monitor()
        self.monitor.close(0)

    def _plain_origin(self, routing_id: bytes, frame: zmq.Frame) -> ClientOrigin:
        return self._origins.get(routing_id) or self._register(routing_id, routing_id, frame)

    def _secured_origin(self, routing_id: bytes, frame: zmq.Frame) -> ClientOrigin:
        assert self._authenticator is not None
        user_id = str(frame.get("User-Id"))
        origin = self._origins.get(user_id) or self._register(user_id, routing_id, frame)
        # Credentials can be changed or revoked while the connection is open.
        grant = self._authenticator.grant(user_id)
        if grant is not origin.grant:
            origin = self._origins[user_id] = origin._replace(grant=grant)
        return origin

    def _register(self, sender: _Sender, routing_id: bytes, frame: zmq.Frame) -> ClientOrigin:
        """Assign a name to a connection when its first message arrives."""
        self._read_monitor()
        details = ClientDetails(_peer_address(frame))
        origin = self._origins[sender] = ClientOrigin(b"%d" % next(self._names), False, None, details)
        descriptor = _source_descriptor(frame)
        if descriptor is None or self._has_closed(sender, descriptor):
            self._closed_senders.append(sender)
        else:
            self.routes[origin.routing_id] = routing_id
            self._senders_by_descriptor.setdefault(descriptor, []).append(sender)
        return origin

    def _has_closed(self, sender: _Sender, descriptor: int) -> bool:
        if isinstance(sender, str):
            return handshake_serial(sender) <= self._serial_at_close.get(descriptor, 0)
        return descriptor in self._closed_descriptors

    def _read_monitor(self) -> None:
        for event, value in monitor_events(self.monitor):
            if event == _ACCEPTED:
                self._closed_descriptors.discard(value)
                self.highest_descriptor = max(self.highest_descriptor, value)
            elif event == _DISCONNECTED:
                self._disconnect(value)
            elif self._authenticator is not None:
                self._authenticator.handshake_failed("client", value)

    def _disconnect(self, descriptor: int) -> None:
        self._closed_descriptors.add(descriptor)
        self._serial_at_close[descriptor] = self._serial
        for sender in self._senders_by_descriptor.pop(descriptor, ()):
            name = self._origins[sender].routing_id
            del self.routes[name]
            self._unreported.append(name)
            self._closed_senders.append(sender)


def _peer_address(frame: zmq.Frame) -> str:
    """Return the IP address that a frame came from, or an empty string if libzmq has not recorded it."""
    try:
        return str(frame.get("Peer-Address")).removeprefix("::ffff:")
    except zmq.ZMQError:
        return ""


def _source_descriptor(frame: zmq.Frame) -> int | None:
    """Return the descriptor that a frame arrived on.

    Return None if the connection was reset before libzmq recorded its descriptor.
    """
    try:
        return int(frame.get(zmq.SRCFD))
    except zmq.ZMQError:
        return None
