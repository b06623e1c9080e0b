"""The TCP connections behind a ZeroMQ socket, as the Linux kernel sees them: their received bytes, and a pause.

A pause shrinks the connection's receive window to less than one segment. TCP does not send a part of its backlog into
such a window (RFC 9293, 3.8.6.2.1), so only a probe of about 1 KB arrives every 0.2 s. No data is lost, and replies
continue to flow. A client without a backlog can still fill the window once per round trip. The last resort against it
is to drop its packets, which TCP sends again later. Neither step needs a privilege.

The system calls go through ``ctypes.PyDLL``, which keeps the GIL. The ``socket`` module releases the GIL for each call,
and a thread then waits 5 ms for it while the event loop is busy. A client can send 10 MB in that time.
"""

import sys
from ctypes import PyDLL, byref, c_uint32, create_string_buffer, get_errno
from errno import EBADF
from fcntl import F_DUPFD_CLOEXEC
from os import strerror
from socket import IPPROTO_IP, IPPROTO_IPV6, IPPROTO_TCP, SHUT_RDWR, SO_RCVBUF, SOL_SOCKET

# Python's socket module does not define these constants on every platform. Sources: linux/tcp.h with its struct
# tcp_info, linux/in.h, linux/in6.h and asm-generic/socket.h.
_SO_BUF_LOCK = 72
_TCP_WINDOW_CLAMP, _TCP_INFO, _BYTES_RECEIVED_AT = 10, 11, 128
_IP_MINTTL, _IPV6_MINHOPCOUNT, _HIGHEST_TTL = 21, 73, 255
MAX_WINDOW_BYTES = 4 << 20
"""The most bytes that a client may have in flight, which equals the default limit of a Linux sender.

A connection's handshake derives the unit of its window from this limit (RFC 7323). The unit is then 128 bytes. With the
32 MiB of current kernels, the smallest window would be rounded up to 2 KB, which is more than an Ethernet segment.
"""
_CLOSED_DESCRIPTORS = 16
"""A search for new connections ends after this many closed descriptors. A new connection takes the lowest free one."""
_libc = PyDLL(None, use_errno=True)


class Connection:
    """One connection. Its ``descriptor`` is a duplicate, because ZeroMQ may close the original at any time."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor: int = _libc.fcntl(descriptor, F_DUPFD_CLOEXEC, 0)

    def has_port(self, port: int) -> bool:
        """Return whether the connection was accepted on ``port``. Its descriptor may have been closed or reused."""
        return _local_port(self.descriptor) == port

    def received_bytes(self) -> int:
        return _received_bytes(self.descriptor)

    def pause(self) -> None:
        """Shrink the window and the receive buffer. Repeat the call, because Linux may enlarge the window a little."""
        _set_option(self.descriptor, SOL_SOCKET, SO_RCVBUF, 0)
        _set_option(self.descriptor, IPPROTO_TCP, _TCP_WINDOW_CLAMP, 1)

    def drop_packets(self) -> None:
        """Drop all packets from now on, including the acknowledgements of replies."""
        self._set_lowest_ttl(_HIGHEST_TTL)

    def resume(self) -> None:
        """Accept data at full speed again. Linux before 5.14 does not resume its tuning of the receive buffer."""
        self._set_lowest_ttl(0)
        _set_option(self.descriptor, SOL_SOCKET, SO_RCVBUF, MAX_WINDOW_BYTES // 2)
        _set_option(self.descriptor, SOL_SOCKET, _SO_BUF_LOCK, 0)
        _set_option(self.descriptor, IPPROTO_TCP, _TCP_WINDOW_CLAMP, MAX_WINDOW_BYTES)

    def shut_down(self) -> None:
        """End the connection. ZeroMQ then discards its unfinished message."""
        _libc.shutdown(self.descriptor, SHUT_RDWR)

    def _set_lowest_ttl(self, ttl: int) -> None:
        # An IPv6 socket may carry either protocol, and an IPv4 socket refuses the second option.
        _set_option(self.descriptor, IPPROTO_IP, _IP_MINTTL, ttl)
        _set_option(self.descriptor, IPPROTO_IPV6, _IPV6_MINHOPCOUNT, ttl)

    def close(self) -> None:
        """Close the duplicate descriptor. The connection stays open unless ZeroMQ has closed it too."""
        _libc.close(self.descriptor)


def prepare_port(port: int) -> None:
    """Limit the window of the socket that listens on ``port``, from which new connections inherit it.

    Raises:
        OSError: The kernel refuses an option that a pause needs.
    """
    for descriptor in received_bytes_by_descriptor(port, 0):
        for option in ((IPPROTO_TCP, _TCP_WINDOW_CLAMP, MAX_WINDOW_BYTES), (IPPROTO_IP, _IP_MINTTL, 0)):
            if not _set_option(descriptor, *option):
                raise OSError(get_errno(), strerror(get_errno()))


def received_bytes_by_descriptor(port: int, highest_known: int) -> dict[int, int]:
    """Return the bytes that each connection on ``port`` has received, including those that the caller has not seen.

    ``highest_known`` is the highest descriptor that the caller has seen.
    """
    received: dict[int, int] = {}
    descriptor, end = 0, highest_known + _CLOSED_DESCRIPTORS
    while descriptor <= end:
        local_port = _local_port(descriptor)
        if local_port == port:
            received[descriptor] = _received_bytes(descriptor)
        if local_port is not None or get_errno() != EBADF:
            end = max(end, descriptor + _CLOSED_DESCRIPTORS)
        descriptor += 1
    return received


def _set_option(descriptor: int, level: int, option: int, value: int) -> bool:
    return not _libc.setsockopt(descriptor, level, option, byref(c_uint32(value)), 4)


def _local_port(descriptor: int) -> int | None:
    """Return a socket's port, which follows the address family in IPv4 and IPv6. Return None for other descriptors."""
    address = create_string_buffer(4)
    if _libc.getsockname(descriptor, address, byref(c_uint32(len(address)))):
        return None
    return int.from_bytes(address.raw[2:])


def _received_bytes(descriptor: int) -> int:
    info = create_string_buffer(_BYTES_RECEIVED_AT + 8)
    _libc.getsockopt(descriptor, IPPROTO_TCP, _TCP_INFO, info, byref(c_uint32(len(info))))
    return int.from_bytes(info.raw[_BYTES_RECEIVED_AT:], sys.byteorder)
