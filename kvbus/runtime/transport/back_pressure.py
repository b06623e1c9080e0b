"""Back-pressure on clients that send requests faster than the node can process them (Linux only).

ZeroMQ accepts all incoming data and can neither pause nor close a single connection (see sockets.py). The kernel can
pause a connection with a socket filter. The filter drops the client's data packets, which TCP retransmits later, so the
client loses nothing. The filter lets pure ACKs through, so replies continue to flow. On other operating systems,
clients are not throttled.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from ctypes import addressof, create_string_buffer
from dataclasses import dataclass
from socket import IPPROTO_TCP, SOL_SOCKET, socket
from struct import pack
from threading import Event, Thread
from time import monotonic

import zmq

PAUSE_SECONDS = 0.45
"""The length of an ordinary pause.

TCP retransmits after 0.2, 0.6 and 1.4 s. The pause must be over before the second retransmission, or the connection's
heartbeat times out.
"""
_THROTTLE_SECONDS = 2.0
_POLL_SECONDS = 0.02
_MAX_GROWTH_BYTES = 8 << 20
"""A pause lasts until ZeroMQ holds at most this much more of the client's data than when its throttling began."""
_MAX_CLIENTS = 32
# Python's socket module does not define these constants. Sources: asm-generic/socket.h, and struct tcp_info in
# linux/tcp.h.
_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_TCP_INFO, _BYTES_RECEIVED_AT = 11, 128
# A classic BPF program. Each instruction has an opcode, two jump offsets and a value. A packet begins with its TCP
# header. Source: linux/filter.h.
_INSTRUCTIONS = (
    (0x30, 0, 0, 12),  # A = the byte whose upper half is the header length in 4-byte words
    (0x54, 0, 0, 0xF0),  # A &= 0xF0
    (0x74, 0, 0, 2),  # A >>= 2
    (0x07, 0, 0, 0),  # X = A
    (0x80, 0, 0, 0),  # A = the packet's length
    (0x1D, 0, 1, 0),  # if A != X, skip the next instruction
    (0x06, 0, 0, 0xFFFFFFFF),  # accept the whole packet
    (0x06, 0, 0, 0),  # drop the packet
)
_CODE = create_string_buffer(b"".join(pack("=HBBI", *each) for each in _INSTRUCTIONS))
_DROP_DATA_FILTER = pack("@HP", len(_INSTRUCTIONS), addressof(_CODE))


@dataclass(slots=True)
class _Throttle:
    """The end of one client's throttling, and the bytes that the node has taken from ZeroMQ since its start."""

    until: float
    taken_bytes: int = 0


class BackPressure:
    """Throttles clients until the node has caught up, or has not reported them for two seconds.

    Each throttled client has a thread that pauses the connection whenever data arrives. The event loop cannot do this.
    An overloaded loop polls too rarely, and a loop that is waiting for the disk cannot lift a pause in time.

    A node that is short of CPU time takes less during a pause than a client can send between two pauses. The pause is
    then prolonged, because ZeroMQ's queue would otherwise grow without a limit.
    """

    def __init__(self) -> None:
        self._caught_up = Event()
        self._throttles: dict[bytes, _Throttle] = {}

    def throttle(self, client: bytes, message: zmq.Frame, taken_bytes: int) -> None:
        """Throttle the client that sent ``message``. The node has taken ``taken_bytes`` from it since the last call."""
        until = monotonic() + _THROTTLE_SECONDS
        if (throttle := self._throttles.get(client)) is not None:
            throttle.until, throttle.taken_bytes = until, throttle.taken_bytes + taken_bytes
            return
        if sys.platform != "linux" or len(self._throttles) >= _MAX_CLIENTS or not (connection := _connection(message)):
            return
        self._caught_up.clear()
        self._throttles[client] = _Throttle(until)
        try:
            Thread(target=self._throttle_loop, args=[client, connection], name="back-pressure", daemon=True).start()
        except RuntimeError:  # The process may have reached its thread limit.
            connection.close()
            del self._throttles[client]

    def release_all(self) -> None:
        """Stop throttling all clients."""
        self._caught_up.set()

    def _throttle_loop(self, client: bytes, connection: socket) -> None:
        throttle = self._throttles[client]
        with connection, suppress(OSError):
            allowed_bytes, seen_bytes = _received_bytes(connection) + _MAX_GROWTH_BYTES, None
            while monotonic() < throttle.until and not self._caught_up.is_set():
                if _received_bytes(connection) != seen_bytes:
                    connection.setsockopt(SOL_SOCKET, _SO_ATTACH_FILTER, _DROP_DATA_FILTER)
                    seen_bytes = _received_bytes(connection)
                    while not self._caught_up.wait(PAUSE_SECONDS) and monotonic() < throttle.until:
                        if seen_bytes <= allowed_bytes + throttle.taken_bytes:
                            break
                    connection.setsockopt(SOL_SOCKET, _SO_DETACH_FILTER, 0)
                self._caught_up.wait(_POLL_SECONDS)
        del self._throttles[client]


def _connection(message: zmq.Frame) -> socket | None:
    """Return the TCP socket that a message arrived on.

    The socket uses a duplicate descriptor, because ZeroMQ may close the original at any time.
    """
    try:
        descriptor = os.dup(int(message.get(zmq.SRCFD)))
    except (OSError, zmq.ZMQError):
        return None
    try:
        return socket(fileno=descriptor)
    except OSError:
        os.close(descriptor)
        return None


def _received_bytes(connection: socket) -> int:
    """Return the number of bytes that the connection has received."""
    info = connection.getsockopt(IPPROTO_TCP, _TCP_INFO, _BYTES_RECEIVED_AT + 8)
    return int.from_bytes(info[_BYTES_RECEIVED_AT:], sys.byteorder)
