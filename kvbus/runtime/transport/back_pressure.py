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
from socket import IPPROTO_TCP, SOL_SOCKET, socket
from struct import pack
from threading import Event, Thread
from time import monotonic

import zmq

PAUSE_SECONDS = 0.45
"""The length of one pause.

TCP retransmits after 0.2, 0.6 and 1.4 s. The pause must be over before the second retransmission, or the connection's
heartbeat times out.
"""
_THROTTLE_SECONDS = 2.0
_POLL_SECONDS = 0.02
_SENDING_MS = 40
_MAX_CLIENTS = 32
# Python's socket module does not define these constants. Sources: asm-generic/socket.h, and struct tcp_info in
# linux/tcp.h.
_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_TCP_INFO, _LAST_DATA_RECV_AT = 11, 52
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


class BackPressure:
    """Throttles clients until the node has caught up. A client is throttled for two seconds at a time.

    Each throttled client has a thread that pauses the connection whenever data arrives. The event loop cannot do this.
    An overloaded loop polls too rarely, and a loop that is waiting for the disk cannot lift a pause in time.
    """

    def __init__(self) -> None:
        self._caught_up = Event()
        self._threads: dict[bytes, Thread] = {}

    def throttle(self, client: bytes, message: zmq.Frame) -> None:
        """Throttle the client that sent ``message``."""
        if sys.platform != "linux" or (client in self._threads and self._threads[client].is_alive()):
            return
        if len(self._threads) >= _MAX_CLIENTS:
            self._threads = {name: thread for name, thread in self._threads.items() if thread.is_alive()}
        connection = _connection(message) if len(self._threads) < _MAX_CLIENTS else None
        if connection is None:
            return
        self._caught_up.clear()
        thread = Thread(target=self._throttle_loop, args=[connection], name="back-pressure", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # The process may have reached its thread limit.
            connection.close()
        else:
            self._threads[client] = thread

    def release_all(self) -> None:
        """Stop throttling all clients."""
        self._caught_up.set()

    def _throttle_loop(self, connection: socket) -> None:
        deadline = monotonic() + _THROTTLE_SECONDS
        with connection, suppress(OSError):
            while monotonic() < deadline and not self._caught_up.is_set():
                if _silent_ms(connection) < _SENDING_MS:
                    connection.setsockopt(SOL_SOCKET, _SO_ATTACH_FILTER, _DROP_DATA_FILTER)
                    self._caught_up.wait(PAUSE_SECONDS)
                    connection.setsockopt(SOL_SOCKET, _SO_DETACH_FILTER, 0)
                self._caught_up.wait(_POLL_SECONDS)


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


def _silent_ms(connection: socket) -> int:
    """Return the number of milliseconds since the connection last received data."""
    info = connection.getsockopt(IPPROTO_TCP, _TCP_INFO, _LAST_DATA_RECV_AT + 4)
    return int.from_bytes(info[_LAST_DATA_RECV_AT:], sys.byteorder)
