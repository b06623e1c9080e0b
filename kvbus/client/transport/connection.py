"""A DEALER socket for one node, and the monitor socket that reports its connection events."""

import sys
from collections.abc import Callable, Container, Iterator
from errno import EBADF, ECONNRESET, EPIPE
from functools import partial
from socket import AF_INET, IPPROTO_TCP, SOCK_STREAM
from socket import socket as system_socket
from struct import Struct

import zmq

from kvbus.client.machine.node_selection import LinkState
from kvbus.client.transport.credentials import Credentials, Failure
from kvbus.core.health.signals import DEFAULT_FAILURE_TIMEOUT_MS
from kvbus.errors import ConfigError
from kvbus.wire.fragments import CLIENT_MARKER, FRAGMENT_BYTES, split

# ZeroMQ fixes the heartbeats when it connects, so they apply to an idle connection too. A silent node is noticed after
# at most this interval plus the failure timeout. Each ping wakes the node, so the interval is long. There is no
# HEARTBEAT_TTL, because the node would restart a timer for each ping, and libzmq 4.3.5 searches its timers linearly.
_HEARTBEAT_MS = 1000
STALE_SECONDS = 3.0
"""The heartbeats end a connection that is silent for this long, unless the process is frozen and sends none.

A failure timeout above the default adds its excess.
"""
_RECONNECT_MS = 24 * 3600 * 1000
_FIRST_CONNECT_MS, _FIRST_HANDSHAKE_MS = 1000, 2000
"""The first attempt is short with any failure timeout, because calls may wait for it before they use another node."""
_HANDSHAKE_ROUND_TRIPS = 4
"""A repeated attempt allows one failure timeout for each round trip of an encrypted handshake."""
_MESSAGE_BYTES = 16 << 20
_HIGH_WATER = 16_384
# These are plain integers, because pyzmq's flag enums cost more than a system call.
_NOBLOCK, _POLLIN = int(zmq.NOBLOCK), int(zmq.POLLIN)
_NOBLOCK_SNDMORE = int(zmq.NOBLOCK | zmq.SNDMORE)

_EVENT = Struct("=HI")
# The fields tcpi_state and tcpi_last_data_recv of Linux's struct tcp_info, and the state TCP_ESTABLISHED.
_TCP_INFO, _STATE_AND_SILENCE_MS, _ESTABLISHED = 11, Struct("=B51xI"), 1
_FAILURES = (
    zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)

Context = zmq.Context[zmq.Socket[bytes]]


class DealerConnection:
    """A single-use connection to one ``endpoint`` of the node at ``address``.

    ZeroMQ would reconnect silently, possibly to a different process. Disabling reconnection also suppresses the event
    for a failed attempt, so the reconnect interval is set very high instead.

    ``socket`` becomes readable when replies arrive, and ``monitor`` when connection events occur.
    ``verified`` holds the addresses of the nodes that have passed the handshake. The hello is never sent in fragments.
    ``is_repeated`` means that the previous attempt to connect to ``endpoint`` has failed.

    The socket options have these purposes:

    - ``IMMEDIATE`` prevents messages from queueing for a node that is not connected.
    - ``LINGER`` 0 ensures that closing never blocks.
    - Heartbeats detect a node that hangs or has disappeared.
    - Replies have no high-water mark, because ZeroMQ's heartbeats fail an assertion when one is reached. The number of
      requests already bounds the number of replies.
    - The other options limit how long a half-open connection goes undetected.
    """

    def __init__(
        self,
        context: Context,
        address: str,
        endpoint: str,
        credentials: Credentials,
        verified: Container[str] = (),
        failure_timeout_ms: int = DEFAULT_FAILURE_TIMEOUT_MS,
        is_repeated: bool = False,
    ) -> None:
        socket = context.socket(zmq.DEALER)
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.IMMEDIATE, 1),
            (zmq.IPV6, 1),
            (zmq.SNDHWM, _HIGH_WATER),
            (zmq.RCVHWM, 0),
            (zmq.MAXMSGSIZE, _MESSAGE_BYTES),
            (zmq.HEARTBEAT_IVL, _HEARTBEAT_MS),
            (zmq.HEARTBEAT_TIMEOUT, failure_timeout_ms),
            (zmq.RECONNECT_IVL, _RECONNECT_MS),
            (zmq.CONNECT_TIMEOUT, failure_timeout_ms if is_repeated else _FIRST_CONNECT_MS),
            (zmq.HANDSHAKE_IVL, _HANDSHAKE_ROUND_TRIPS * failure_timeout_ms if is_repeated else _FIRST_HANDSHAKE_MS),
        ):
            socket.setsockopt(option, value)
        self.address = address
        self.endpoint = endpoint
        self.socket = socket
        self.readable: Callable[[], object] = partial(zmq.zmq_poll, [(socket, _POLLIN)], 0)
        """Return a true value if a reply is waiting, even if the edge-triggered descriptor no longer signals it."""
        # pyzmq's wrapper of the compiled method handles only draft options, and takes twice as long.
        self._send = super(zmq.Socket, socket).send
        self._verified = verified
        # The first request after the hello is a fragment, which allows the node to split its replies.
        self._bytes_until_fragment = 0
        self._descriptor: int | None = None
        self._stale_ms = STALE_SECONDS * 1000 + failure_timeout_ms - DEFAULT_FAILURE_TIMEOUT_MS
        self.failure: Failure | None = None
        """The reason why the ZeroMQ handshake failed, if the node aborted it."""
        try:
            credentials.apply_to(socket)
            self.monitor = socket.get_monitor_socket(zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | _FAILURES)
            socket.connect(endpoint)
        except zmq.ZMQError, ConfigError:
            socket.close(0)
            raise

    def send(self, body: bytes) -> bool:
        """Pass one request to ZeroMQ. Return False if the connection is lost or its queue is full."""
        self._bytes_until_fragment -= len(body)
        try:
            if self._bytes_until_fragment < 0 and self.address in self._verified:
                for fragment in split(body):
                    self._send(CLIENT_MARKER, _NOBLOCK_SNDMORE)
                    self._send(fragment, _NOBLOCK)
                self._bytes_until_fragment = FRAGMENT_BYTES
            else:
                self._send(body, _NOBLOCK)
        except zmq.Again:
            return False
        return True

    def receive(self) -> Iterator[bytes]:
        receive = self.socket.recv
        is_first = True
        try:
            while True:
                # ``frame.more`` is cheaper than getsockopt.
                frame = receive(_NOBLOCK, copy=False)
                body = frame.bytes
                if frame.more:
                    rest = self._receive_rest()
                    if body == CLIENT_MARKER:
                        yield rest
                elif body != CLIENT_MARKER:
                    yield body
                # Usually only one reply is waiting, and an exception costs three times as much as this check.
                if is_first and not self.readable():
                    return
                is_first = False
        except zmq.Again:
            return

    def _receive_rest(self) -> bytes:
        frames = [self.socket.recv(_NOBLOCK, copy=False)]
        while frames[-1].more:
            frames.append(self.socket.recv(_NOBLOCK, copy=False))
        return b"".join([frame.bytes for frame in frames])

    def changes(self) -> Iterator[LinkState]:
        """Yield the connection's state changes since the last call, in order."""
        try:
            while True:
                event, value = _EVENT.unpack(self.monitor.recv_multipart(zmq.NOBLOCK)[0])
                if event == zmq.EVENT_CONNECTED:
                    self._descriptor = value
                    continue
                if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                    self.failure = Failure.UNKNOWN_KEY
                elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL or (
                    event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and value in (EPIPE, ECONNRESET)
                ):
                    self.failure = Failure.HUNG_UP
                yield LinkState.CONNECTED if event == zmq.EVENT_HANDSHAKE_SUCCEEDED else LinkState.DOWN
        except zmq.Again:
            return

    def is_stale(self) -> bool:
        """Return whether the connection may have died while the process was frozen. This needs Linux.

        The kernel sees the replies to the heartbeats of an idle client, which ZeroMQ hides. A thawed process would
        otherwise send a write before ZeroMQ has noticed the loss, and the outcome of that write would be unknown.
        """
        if self._descriptor is None or sys.platform != "linux":
            return False
        try:
            borrowed = system_socket(AF_INET, SOCK_STREAM, 0, self._descriptor)
            try:
                info = borrowed.getsockopt(IPPROTO_TCP, _TCP_INFO, _STATE_AND_SILENCE_MS.size)
            finally:
                borrowed.detach()
        except OSError as error:
            # ZeroMQ has just closed the descriptor, or a sandbox has no such option.
            return error.errno == EBADF
        if len(info) < _STATE_AND_SILENCE_MS.size:
            # An emulator such as QEMU returns only the first bytes.
            return False
        state, silence_ms = _STATE_AND_SILENCE_MS.unpack(info)
        return bool(state != _ESTABLISHED or silence_ms >= self._stale_ms)

    def close(self) -> None:
        self.socket.disable_monitor()
        self.monitor.close(0)
        self.socket.close(0)
