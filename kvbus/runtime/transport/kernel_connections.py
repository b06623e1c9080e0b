"""The TCP connections behind a ZeroMQ socket, as the Linux kernel sees them: their received bytes, and a pause.

A socket filter pauses a connection. The filter drops the client's data packets, which TCP retransmits later, so the
client loses nothing. The filter lets pure ACKs through, so replies continue to flow.

The system calls go through ``ctypes.PyDLL``, which keeps the GIL. The ``socket`` module releases the GIL for each call,
and a thread then waits 5 ms for it while the event loop is busy. A client can send 10 MB in that time.
"""

from __future__ import annotations

import sys
from ctypes import PyDLL, addressof, byref, c_uint32, create_string_buffer, get_errno
from errno import EBADF
from fcntl import F_DUPFD_CLOEXEC
from socket import IPPROTO_TCP, SOL_SOCKET
from struct import pack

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
        """Return the number of bytes that the connection has received."""
        return _received_bytes(self.descriptor)

    def pause(self) -> None:
        """Drop the data that arrives from now on."""
        _libc.setsockopt(self.descriptor, SOL_SOCKET, _SO_ATTACH_FILTER, _DROP_DATA_FILTER, len(_DROP_DATA_FILTER))

    def resume(self) -> None:
        """Accept data again."""
        _libc.setsockopt(self.descriptor, SOL_SOCKET, _SO_DETACH_FILTER, bytes(4), 4)

    def close(self) -> None:
        """Close the duplicate descriptor. The connection stays open unless ZeroMQ has closed it too."""
        _libc.close(self.descriptor)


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
