"""Reconnection logic that keeps a socket connected to one address in the cases that libzmq does not handle.

Host names are resolved outside libzmq. In addition, libzmq permanently abandons an endpoint after a ZMTP protocol
error, such as a DEALER connecting to a PUB. The socket must then be connected again explicitly.
"""

from collections.abc import Callable
from math import inf

import zmq
from zmq.utils.monitor import parse_monitor_message

from kvbus.core.addresses import is_ip_address, split_address
from kvbus.core.health.signals import DEFAULT_FAILURE_TIMEOUT_MS
from kvbus.runtime.transport.sockets import Log, has_message
from kvbus.system.dns import Resolver

# The time to wait for a connection before the next attempt, which dials the host's next address if it has several. The
# wait doubles each time that all addresses have been tried.
_FIRST_PAUSE_SECONDS = 2.0
_FIRST_MULTI_ADDRESS_PAUSE_SECONDS = 0.5
_MAX_PAUSE_TIMEOUTS = 4
_MAX_DOUBLINGS = 3
# Connection attempts are monitored too. A disconnect event does not say which connection closed, but the next event
# shows whether the socket is still connected.
_EVENTS = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_DELAYED

SetKeys = Callable[[zmq.Socket[bytes], int], object]
"""A function that sets a socket's CURVE keys. Its second argument is the number of the connection attempt."""


def no_keys(socket: zmq.Socket[bytes], attempt: int) -> None:
    """Set no keys, so that the socket connects in plain text."""


class Dialer:
    """Connects ``socket`` to ``address`` (``tcp://host:port``) and retries while the socket has no connection.

    The socket must have no other endpoint. After libzmq abandons an endpoint, it still identifies that endpoint by the
    memory address of a freed object. A second endpoint could reuse that memory, and disconnecting the abandoned
    endpoint would then close the second one.
    """

    def __init__(
        self,
        resolver: Resolver,
        log: Log,
        socket: zmq.Socket[bytes],
        address: str,
        set_keys: SetKeys = no_keys,
        failure_timeout_ms: int = DEFAULT_FAILURE_TIMEOUT_MS,
    ) -> None:
        self._resolver = resolver
        self._set_keys = set_keys
        self._max_pause_seconds = _MAX_PAUSE_TIMEOUTS * failure_timeout_ms / 1000
        self._dials = 0
        self._log = log
        self._socket = socket
        self._monitor = socket.get_monitor_socket(_EVENTS)
        self._address = address
        host, self._port = split_address(address)
        self._host_name = "" if is_ip_address(host) else host
        self._endpoints = [] if self._host_name else [address]
        self._connected_to = ""
        self._is_connected = False
        # The time of the last change of the connection state, or of the last attempt.
        self._since = -inf
        self._attempts = 0
        self._is_suspended = False
        if self._endpoints:
            self._dial(self._endpoints[0])

    @property
    def descriptor(self) -> int:
        """The edge-triggered descriptor that becomes readable when the socket connects or disconnects."""
        return int(self._monitor.getsockopt(zmq.FD))

    def events(self) -> list[bool]:
        """Return the pending connection events: True for an established connection, False for no connection."""
        events: list[bool] = []
        while has_message(self._monitor):
            event = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))
            events.append(event["event"] == zmq.EVENT_HANDSHAKE_SUCCEEDED)
        return events

    def poll(self, now: float, *, is_connected: bool, is_accepted: bool) -> bool:
        """Dial if an attempt is due, and return whether one was made. Dialling closes any existing connection.

        ``is_accepted`` is true once the expected peer has accepted the connection. Until then, a host name is resolved
        repeatedly, because the IP address from the last lookup may now belong to another node.
        """
        if self._is_suspended:
            return False
        if is_connected != self._is_connected or self._since == -inf:
            self._is_connected, self._since, self._attempts = is_connected, now, 0
        if self._host_name and self._has_moved(now, is_accepted):
            self._since, self._attempts = now, 0
            self._dial(self._endpoints[0])
            return True
        if is_connected or now - self._since < self._pause():
            return False
        self._since = now
        self._attempts += 1
        if self._attempts == max(1, len(self._endpoints)):
            self._log("dialing_again", {"address": self._address, "found": self._endpoints})
        if self._endpoints:
            self._dial(self._endpoints[self._attempts % len(self._endpoints)])
        return bool(self._endpoints)

    def dial_now(self) -> None:
        """Dial immediately, because the peer is known to be running and is waiting for responses on this socket.

        The peer may have restarted with a new IP address.
        """
        if self._is_connected or self._is_suspended:
            return
        self._resolver.may_have_changed(self._host_name)
        if self._connected_to:
            # Dial now, because libzmq's own next attempt may be two seconds away.
            self._dial(self._connected_to)

    def suspend(self) -> None:
        """Disconnect, and do not reconnect until :meth:`resume` is called."""
        self._is_suspended = True
        self._disconnect()

    def resume(self) -> None:
        """Connect again after :meth:`suspend`."""
        self._is_suspended = False
        self._since = -inf
        if self._endpoints:
            self._dial(self._endpoints[0])

    def close(self) -> None:
        self._socket.disable_monitor()
        self._monitor.close(0)
        self._socket.close(0)

    def _has_moved(self, now: float, is_accepted: bool) -> bool:
        """Refresh the host name's endpoints, and return whether the current endpoint is no longer among them."""
        if not is_accepted:
            self._resolver.look_up(self._host_name, now)
        self._endpoints = self._resolver.endpoints(self._host_name, self._port)
        return bool(self._endpoints) and self._connected_to not in self._endpoints

    def _pause(self) -> float:
        count = len(self._endpoints)
        first = _FIRST_MULTI_ADDRESS_PAUSE_SECONDS if count > 1 else _FIRST_PAUSE_SECONDS
        doublings = min(self._attempts // max(1, count), _MAX_DOUBLINGS)
        return min(first * 2.0**doublings, self._max_pause_seconds)

    def _dial(self, endpoint: str) -> None:
        self._disconnect()
        self._set_keys(self._socket, self._dials)
        self._dials += 1
        self._socket.connect(endpoint)
        self._connected_to = endpoint

    def _disconnect(self) -> None:
        if self._connected_to:
            self._socket.disconnect(self._connected_to)
            self._connected_to = ""
