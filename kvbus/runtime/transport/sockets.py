"""ZeroMQ sockets with the settings that the defaults get wrong.

LINGER 0: a close never hangs. IMMEDIATE 1 on DEALER: nothing queues for a peer that is not there. ROUTER_MANDATORY:
a lost receiver is an error, not a silent drop. Heartbeats on both sides: a one-sided one black-holes a returning
peer. MAXMSGSIZE and a small high-water mark for what is to be sent bound memory. There is none for what comes in:
ZeroMQ 4.3.5 stops reading at it, and when the peer goes away then, the next heartbeat fails an assertion and ends the
process. The port that clients reach has a budget of its own and back-pressure instead. CONNECT_TIMEOUT, HANDSHAKE_IVL
and RECONNECT_IVL_MAX bound how long a half-open connection can pretend.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from struct import Struct

import zmq

from kvbus.errors import ConfigError

Log = Callable[[str, dict[str, object]], None]
_ZERO_COPY_RECV = 10
"""pyzmq has no name for it."""
_READABLE = int(zmq.POLLIN)
_EVENT = Struct("=HI")


@dataclass(frozen=True, kw_only=True, slots=True)
class SocketSettings:
    """Times in ms, sizes in bytes, high-water mark (of what waits to be sent to one peer) in messages."""

    heartbeat_ms: int = 500
    heartbeat_timeout_ms: int = 1500
    reconnect_ms: int = 100
    reconnect_max_ms: int = 2000
    connect_timeout_ms: int = 2000
    handshake_ms: int = 5000
    message_bytes: int = 16 << 20
    high_water: int = 4096
    client_backlog: int = 1024


def open_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Create a context for any number of peers, whose sockets keep what waits in no more memory than it needs.

    Source: zmq_ctx_set(3), ZMQ_MAX_SOCKETS: 1023 by default, and a peer takes six. The most that libzmq allows costs
    less than 1 MB. zmq.h, ZMQ_ZERO_COPY_RECV: with it each message that waits holds a whole read buffer of 8 KiB.
    """
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.set(zmq.MAX_SOCKETS, context.get(zmq.SOCKET_LIMIT))
    with suppress(zmq.ZMQError):
        context.set(_ZERO_COPY_RECV, 0)
    return context


def open_socket(context: zmq.Context[zmq.Socket[bytes]], kind: int, settings: SocketSettings) -> zmq.Socket[bytes]:
    """Create a socket of ``kind`` with every bound set."""
    socket = context.socket(kind)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.SNDHWM, settings.high_water)
    socket.setsockopt(zmq.RCVHWM, 0)
    socket.setsockopt(zmq.IPV6, 1)
    socket.setsockopt(zmq.MAXMSGSIZE, settings.message_bytes)
    socket.setsockopt(zmq.HEARTBEAT_IVL, settings.heartbeat_ms)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, settings.heartbeat_timeout_ms)
    socket.setsockopt(zmq.HEARTBEAT_TTL, settings.heartbeat_timeout_ms)
    socket.setsockopt(zmq.HANDSHAKE_IVL, settings.handshake_ms)
    socket.setsockopt(zmq.BACKLOG, settings.client_backlog)
    if kind == zmq.ROUTER:
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
    if kind in (zmq.DEALER, zmq.SUB):
        socket.setsockopt(zmq.RECONNECT_IVL, settings.reconnect_ms)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, settings.reconnect_max_ms)
        socket.setsockopt(zmq.CONNECT_TIMEOUT, settings.connect_timeout_ms)
    if kind == zmq.DEALER:
        socket.setsockopt(zmq.IMMEDIATE, 1)
    return socket


def has_message(socket: zmq.Socket[bytes]) -> bool:
    """Say whether a message waits; to be told by an exception that none does costs several times as much."""
    return bool(int(socket.getsockopt(zmq.EVENTS)) & _READABLE)


def open_monitor(
    context: zmq.Context[zmq.Socket[bytes]], socket: zmq.Socket[bytes], port: str, events: int
) -> zmq.Socket[bytes]:
    """Return a socket that receives ``events`` of the listening ``socket``. A socket can have only one monitor."""
    # libzmq's I/O thread blocks while a monitor is full, so there is no high-water mark.
    monitor = context.socket(zmq.PAIR)
    monitor.setsockopt(zmq.RCVHWM, 0)
    address = f"inproc://monitor-{port}"
    socket.monitor(address, events)
    monitor.connect(address)
    return monitor


def monitor_events(monitor: zmq.Socket[bytes]) -> list[tuple[int, int]]:
    """Return the waiting events, each with its value. Source: zmq_socket_monitor(3)."""
    events: list[tuple[int, int]] = []
    while has_message(monitor):
        events.append(_EVENT.unpack(monitor.recv_multipart(zmq.NOBLOCK)[0]))
    return events


def plain_send(socket: zmq.Socket[bytes]) -> Callable[[bytes, int], object]:
    """Return the socket's compiled ``send``: the one around it, for draft sockets' options, doubles its time."""
    return super(zmq.Socket, socket).send if type(socket) is zmq.Socket else socket.send


def bind(socket: zmq.Socket[bytes], address: str, setting: str) -> None:
    """Bind to ``address``.

    Raises:
        ConfigError: the address is taken or is none of this machine's; the message names ``setting``.
    """
    try:
        socket.bind(address)
    except zmq.ZMQError as error:
        if error.errno == zmq.EADDRINUSE:
            reason = "is taken by another process; stop it or choose another port"
        else:
            reason = f"cannot be bound ({error}); give an address of this machine"
        raise ConfigError(f"[listen] {setting} = {address!r} {reason}") from error


def check_addresses(
    addresses: Mapping[str, str], guard: Callable[[zmq.Socket[bytes], str], object] = lambda socket, port: None
) -> None:
    """See that each address, by the name of its setting, can be bound.

    ``guard`` makes a socket take the connections that it takes later: libzmq gives up whom it met with another key.

    Raises:
        ConfigError: one cannot; the message names its setting.
    """
    with ExitStack() as opened:
        context: zmq.Context[zmq.Socket[bytes]] = opened.enter_context(zmq.Context())
        for setting, address in addresses.items():
            # All stay open until the last one is: no two may be the same.
            socket = opened.enter_context(open_socket(context, zmq.ROUTER, SocketSettings()))
            guard(socket, setting)
            bind(socket, address, setting)
