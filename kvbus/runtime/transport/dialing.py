"""Keeps a socket connected to the one address that it is for, where libzmq alone would not.

Host names are looked up outside of it. And after a ZMTP protocol error, such as that of a DEALER at a PUB, libzmq gives
an endpoint up for good; it has to be connected anew.
"""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import ip_address
from math import inf

import zmq
from zmq.utils.monitor import parse_monitor_message

from kvbus.runtime.transport.sockets import Log, has_message
from kvbus.system.dns import HostNames

# How long an address has before the next one, or the same one again, is dialled. Doubled from round to round.
_FIRST_PAUSE_SECONDS = 2.0
_FIRST_PAUSE_OF_MANY_SECONDS = 0.5
_LONGEST_PAUSE_SECONDS = 4.0
_MOST_DOUBLINGS = 3
# An attempt is an event, too: a disconnect tells nothing of the connection that it ends, but what follows it does.
_EVENTS = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_DELAYED

ShowKey = Callable[[zmq.Socket[bytes], int], object]
"""Sets the keys that a socket connects with; the number is that of its attempt."""


def no_key(socket: zmq.Socket[bytes], attempt: int) -> None:
    """Connect in plain text."""


class Dialer:
    """Connects ``socket`` to ``address`` (``tcp://host:port``), again and again while it has no connection.

    The socket must have no other endpoint. libzmq knows one that it gave up by the place of an object that is gone, and
    a disconnect would then hit the endpoint whose object took that place.
    """

    def __init__(
        self, names: HostNames, log: Log, socket: zmq.Socket[bytes], address: str, show_key: ShowKey = no_key
    ) -> None:
        self._names = names
        self._show_key = show_key
        self._dials = 0
        self._log = log
        self._socket = socket
        self._monitor = socket.get_monitor_socket(_EVENTS)
        self._address = address
        host, _, self._port = address.removeprefix("tcp://").rpartition(":")
        self._name = "" if _is_numeric(host.strip("[]")) else host
        self._endpoints = [] if self._name else [address]
        self._connected_to = ""
        self._is_connected = False
        # Since when the socket has or lacks a connection, or the last attempt was made.
        self._since = -inf
        self._attempts = 0
        self._is_held = False
        if self._endpoints:
            self._dial(self._endpoints[0])

    @property
    def descriptor(self) -> int:
        """The descriptor that turns readable when a connection comes or goes (edge-triggered)."""
        return int(self._monitor.getsockopt(zmq.FD))

    def events(self) -> list[bool]:
        """Return what happened to the connection: True where one was made, False where there is none."""
        happened: list[bool] = []
        while has_message(self._monitor):
            event = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))
            happened.append(event["event"] == zmq.EVENT_HANDSHAKE_SUCCEEDED)
        return happened

    def watch(self, now: float, *, is_connected: bool, is_welcome: bool) -> bool:
        """Dial if it is time to; say whether that was done, which ends any connection.

        A host name is looked up until the connection ``is_welcome``: its address may have become another node's.
        """
        if self._is_held:
            return False
        if is_connected != self._is_connected or self._since == -inf:
            self._is_connected, self._since, self._attempts = is_connected, now, 0
        if self._name and self._has_moved(now, is_welcome):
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

    def is_there(self) -> None:
        """Take note that the peer runs: dial at once, as it waits for answers over this socket.

        It may have come back under a new address.
        """
        if self._is_connected or self._is_held:
            return
        self._names.may_have_changed(self._name)
        if self._connected_to:
            # libzmq's own next attempt may be two seconds away.
            self._dial(self._connected_to)

    def hold(self) -> None:
        """End the connection and make no other one until ``release``."""
        self._is_held = True
        self._hang_up()

    def release(self) -> None:
        """Connect again after ``hold``."""
        self._is_held = False
        self._since = -inf
        if self._endpoints:
            self._dial(self._endpoints[0])

    def close(self) -> None:
        """Close the socket."""
        self._socket.disable_monitor()
        self._monitor.close(0)
        self._socket.close(0)

    def _has_moved(self, now: float, is_welcome: bool) -> bool:
        """Take over what the name stands for; say whether the socket's endpoint is none of that."""
        if not is_welcome:
            self._names.look_up(self._name, now)
        self._endpoints = self._names.endpoints(self._name, self._port)
        return bool(self._endpoints) and self._connected_to not in self._endpoints

    def _pause(self) -> float:
        count = len(self._endpoints)
        first = _FIRST_PAUSE_OF_MANY_SECONDS if count > 1 else _FIRST_PAUSE_SECONDS
        doublings = min(self._attempts // max(1, count), _MOST_DOUBLINGS)
        return min(first * 2.0**doublings, _LONGEST_PAUSE_SECONDS)

    def _dial(self, endpoint: str) -> None:
        self._hang_up()
        self._show_key(self._socket, self._dials)
        self._dials += 1
        self._socket.connect(endpoint)
        self._connected_to = endpoint

    def _hang_up(self) -> None:
        if self._connected_to:
            self._socket.disconnect(self._connected_to)
            self._connected_to = ""


def _is_numeric(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
