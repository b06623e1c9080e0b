"""A limit on the size of a multipart message, which closes the connection that exceeds it (Linux only).

ZeroMQ limits only the size of a frame. It buffers any number of frames, and shows none of them before the last one has
arrived. The node therefore asks the kernel how many bytes each connection has received. If a connection has received
more than the limit, while the node has taken no message from it and none is waiting, those bytes are one message.

The question costs a system call for each descriptor, so the node asks only when its memory has grown.
"""

import sys
from collections.abc import Callable
from contextlib import closing, suppress
from os import fstat
from socket import socketpair
from typing import NamedTuple

import zmq

from kvbus.runtime.memory import resident_meter
from kvbus.runtime.transport.kernel_connections import Connection, received_bytes_by_descriptor
from kvbus.runtime.transport.sockets import Log, bound_port, has_message

_GROWTH_BYTES = 16 << 20
_MIN_WATCHED_BYTES = 1 << 20
"""A connection is not watched until it has received this much, so light clients cost nothing."""
_KERNEL_BUFFER_BYTES = 32 << 20
"""The kernel's count includes its receive buffer, which may hold messages that ZeroMQ has not read yet."""
_HEARTBEAT_BYTES_PER_SECOND = 1000


class _Mark(NamedTuple):
    """A connection at a time since which the node has taken no message from it.

    A paused connection has a second descriptor, and the kernel does not say which one is ZeroMQ's.
    """

    descriptors: set[int]
    received_bytes: int
    at: float


def record_message(silent: set[int], frame: zmq.Frame) -> None:
    """Record that the node has taken the message that contains ``frame``."""
    # A connection that was reset early has no descriptor.
    with suppress(zmq.ZMQError):
        silent.discard(int(frame.get(zmq.SRCFD)))


class MessageLimit:
    """Enforces the limit on listening sockets. ``highest_descriptor`` returns the highest descriptor of any client.

    Attributes:
        descriptor: Becomes readable when a :meth:`poll` is due.
    """

    def __init__(self, highest_descriptor: Callable[[], int], log: Log) -> None:
        self._highest_descriptor, self._log = highest_descriptor, log
        self._sockets: list[tuple[zmq.Socket[bytes], set[int], dict[int, _Mark]]] = []
        self._resident_bytes = resident_meter()
        self._lowest_bytes = self._resident_bytes()
        self._signals, self._signaller = socketpair()
        for end in (self._signals, self._signaller):
            end.setblocking(False)
        self.descriptor = self._signals.fileno()

    def watch(self, socket: zmq.Socket[bytes], silent: set[int]) -> None:
        """Limit the messages of a bound socket.

        ``silent`` receives the descriptors that are watched. While it has any, the socket's reader must pass each
        message to :func:`record_message`.
        """
        if sys.platform == "linux":
            self._sockets.append((socket, silent, {}))

    def report_memory(self, resident_bytes: int) -> None:
        """Request a poll if the process has grown. A thread calls this, because an idle node polls too rarely."""
        if resident_bytes > self._lowest_bytes + _GROWTH_BYTES:
            with suppress(OSError):
                self._signaller.send(b"\0")

    def poll(self, now: float) -> None:
        """Close each connection with an oversized message. This can consume the sockets' notifications."""
        with suppress(BlockingIOError):
            self._signals.recv(4096)
        resident_bytes = self._resident_bytes()
        self._lowest_bytes = min(self._lowest_bytes, resident_bytes)
        if resident_bytes > self._lowest_bytes + _GROWTH_BYTES:
            self._lowest_bytes = resident_bytes
            ports = [bound_port(socket) for socket, _, _ in self._sockets]
            for port, (socket, silent, marks) in zip(ports, self._sockets, strict=True):
                # A connection is known only by its port, so it would seem silent to a listener on another address.
                if ports.count(port) == 1:
                    self._check(socket, silent, marks, now)

    def close(self) -> None:
        self._signaller.close()
        self._signals.close()

    def _check(self, socket: zmq.Socket[bytes], silent: set[int], marks: dict[int, _Mark], now: float) -> None:
        """Check the connections of one socket. The key of ``marks`` is a connection's inode."""
        port, limit_bytes = bound_port(socket), int(socket.getsockopt(zmq.MAXMSGSIZE)) + _KERNEL_BUFFER_BYTES
        earlier = {inode: mark for inode, mark in marks.items() if mark.descriptors <= silent}
        marks.clear()
        for descriptor, total in received_bytes_by_descriptor(port, self._highest_descriptor()).items():
            if total < _MIN_WATCHED_BYTES:
                continue
            # ZeroMQ may close a descriptor at any time, and another connection may then get its number.
            with suppress(OSError):
                inode = fstat(descriptor).st_ino
                mark = marks.setdefault(inode, earlier.get(inode) or _Mark(set(), total, now))
                mark.descriptors.add(descriptor)
                size_bytes = total - mark.received_bytes - (now - mark.at) * _HEARTBEAT_BYTES_PER_SECOND
                if size_bytes > limit_bytes and not has_message(socket):
                    with closing(Connection(descriptor)) as connection:
                        if fstat(connection.descriptor).st_ino == inode:
                            connection.shut_down()
                            self._log("message_too_large", {"port": port, "limit_bytes": limit_bytes})
        silent.clear()
        silent.update(*(mark.descriptors for mark in marks.values()))
