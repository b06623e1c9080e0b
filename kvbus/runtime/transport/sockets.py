"""Helpers that create ZeroMQ sockets and override the unsuitable defaults.

- LINGER is 0, so closing a socket never blocks.
- IMMEDIATE is set on a DEALER, so nothing is queued for a disconnected peer.
- ROUTER_MANDATORY makes a send to a disconnected receiver an error rather than a silent drop.
- Both sides send heartbeats. With heartbeats on one side only, a peer that reconnects is black-holed.
- MAXMSGSIZE, which applies to each frame (see message_limit.py), and a small send high-water mark bound memory use.
- There is no receive high-water mark. ZeroMQ 4.3.5 stops reading at that mark, and if the peer then disconnects, the
  next heartbeat fails an assertion and aborts the process. The client port has its own budget and back-pressure
  instead.
- A listening socket has a ZAP_DOMAIN, which makes libzmq refuse ZMTP 1 and 2. It would otherwise read an HTTP request
  as ZMTP 1 frames, so any web page could send requests to a port on the loopback interface.
- CONNECT_TIMEOUT, HANDSHAKE_IVL and RECONNECT_IVL_MAX bound how long a half-open connection can persist.
"""

import os
import select
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from struct import Struct

import zmq
from zmq import zmq_poll

from kvbus.core.addresses import split_address
from kvbus.core.health.signals import DEFAULT_FAILURE_TIMEOUT_MS
from kvbus.errors import ConfigError

Log = Callable[[str, dict[str, object]], None]
_ZERO_COPY_RECV = 10
"""The value of ZMQ_ZERO_COPY_RECV, for which pyzmq has no constant."""
READABLE = int(zmq.POLLIN)
_EVENT = Struct("=HI")


@dataclass(frozen=True, kw_only=True, slots=True)
class SocketSettings:
    """Socket options. ``high_water`` is the maximum number of messages that are queued for sending to one peer."""

    heartbeat_ms: int = 500
    heartbeat_timeout_ms: int = 1500
    # The other side closes the connection if it receives nothing for this long after a ping.
    heartbeat_ttl_ms: int = 1500
    reconnect_ms: int = 100
    reconnect_max_ms: int = 2000
    connect_timeout_ms: int = 2000
    handshake_ms: int = 5000
    message_bytes: int = 16 << 20
    high_water: int = 4096
    client_backlog: int = 1024

    def for_failure_timeout(self, timeout_ms: int) -> SocketSettings:
        """Return these settings with their timeouts raised in the same ratio as ``[node] failure_timeout_ms``."""
        names = ("heartbeat_timeout_ms", "heartbeat_ttl_ms", "connect_timeout_ms", "handshake_ms")
        return replace(self, **{name: getattr(self, name) * timeout_ms // DEFAULT_FAILURE_TIMEOUT_MS for name in names})


def open_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Create a context that supports any number of peers and keeps the memory use of queued messages low.

    ZMQ_MAX_SOCKETS is 1023 by default, and each peer needs six sockets. Raising it to libzmq's maximum costs less than
    1 MB. ZMQ_ZERO_COPY_RECV is disabled, because it makes each queued message hold a whole 8 KiB read buffer.

    Source: zmq_ctx_set(3), zmq.h.
    """
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.set(zmq.MAX_SOCKETS, context.get(zmq.SOCKET_LIMIT))
    with suppress(zmq.ZMQError):
        context.set(_ZERO_COPY_RECV, 0)
    _start_threads_without_preemption(context)
    return context


def _start_threads_without_preemption(context: zmq.Context[zmq.Socket[bytes]]) -> None:
    """Start libzmq's threads with the policy SCHED_BATCH, so that they do not preempt a thread when they wake up.

    Each send wakes the I/O thread. If no CPU is idle, that thread would interrupt the node after every message. With
    this policy, it sends all messages of a step together. Its share of the CPU is unchanged (sched(7)).

    The threads start with the context's first socket and inherit the caller's policy. ZMQ_THREAD_SCHED_POLICY is not
    used, because libzmq aborts the process if a sandbox refuses the policy.
    """
    if sys.platform != "linux":
        return
    with suppress(OSError):
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
            try:
                context.socket(zmq.PAIR).close()
            finally:
                os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


def open_socket(context: zmq.Context[zmq.Socket[bytes]], kind: int, settings: SocketSettings) -> zmq.Socket[bytes]:
    """Create a socket of type ``kind`` with all limits and timeouts set."""
    socket = context.socket(kind)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.SNDHWM, settings.high_water)
    socket.setsockopt(zmq.RCVHWM, 0)
    socket.setsockopt(zmq.IPV6, 1)
    socket.setsockopt(zmq.MAXMSGSIZE, settings.message_bytes)
    socket.setsockopt(zmq.HEARTBEAT_IVL, settings.heartbeat_ms)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, settings.heartbeat_timeout_ms)
    socket.setsockopt(zmq.HEARTBEAT_TTL, settings.heartbeat_ttl_ms)
    socket.setsockopt(zmq.HANDSHAKE_IVL, settings.handshake_ms)
    socket.setsockopt(zmq.BACKLOG, settings.client_backlog)
    if kind in (zmq.ROUTER, zmq.PUB):
        socket.setsockopt(zmq.ZAP_DOMAIN, b"kvbus")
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
    """Return whether a message is pending.

    This is cheaper than catching ``zmq.Again``, and cheaper than ``getsockopt``, which looks its option up in an enum.
    """
    return bool(zmq_poll([(socket, READABLE)], 0))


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


def signal_poller(*sockets: zmq.Socket[bytes]) -> Callable[[int], list[tuple[int, int]]]:
    """Return a poll of the sockets' descriptors, which needs one system call. ``zmq_poll`` needs several per socket.

    A descriptor signals a new message only if its socket was found empty and has not been used since. It also signals
    other changes, so a receive may find nothing. Source: zmq_getsockopt(3), ``ZMQ_FD``.
    """
    poller = select.poll()
    for socket in sockets:
        poller.register(socket.fileno(), select.POLLIN)
    return poller.poll


def monitor_events(monitor: zmq.Socket[bytes]) -> list[tuple[int, int]]:
    """Return the pending events, each with its value. Source: zmq_socket_monitor(3)."""
    events: list[tuple[int, int]] = []
    while has_message(monitor):
        events.append(_EVENT.unpack(monitor.recv_multipart(zmq.NOBLOCK)[0]))
    return events


def plain_send(socket: zmq.Socket[bytes]) -> Callable[[bytes, int], object]:
    """Return the socket's compiled ``send``. pyzmq's wrapper, which handles draft options, takes twice as long."""
    return super(zmq.Socket, socket).send if type(socket) is zmq.Socket else socket.send


def bind(socket: zmq.Socket[bytes], address: str, setting: str) -> None:
    """Bind ``socket`` to ``address``.

    Raises:
        ConfigError: The address is in use or does not belong to this machine. The message names ``setting``.
    """
    try:
        socket.bind(address)
    except zmq.ZMQError as error:
        if error.errno == zmq.EADDRINUSE:
            reason = "is in use by another process; stop it or choose another port"
        else:
            reason = f"cannot be bound ({error}); give an address of this machine"
        raise ConfigError(f"[listen] {setting} = {address!r} {reason}") from error


def bound_port(socket: zmq.Socket[bytes]) -> int:
    """Return the TCP port on which ``socket`` listens."""
    return int(split_address(socket.getsockopt_string(zmq.LAST_ENDPOINT))[1])


def check_addresses(
    addresses: Mapping[str, str],
    configure_server: Callable[[zmq.Socket[bytes], str], object] = lambda socket, port: None,
) -> None:
    """Check that every address can be bound. ``addresses`` maps the names of settings to addresses.

    The check binds a temporary socket to each address. ``configure_server`` is a function that gives this socket the
    security settings of the real socket. That is needed because a peer may connect during the check. If the peer found
    a different key there, its libzmq would stop reconnecting to that address.

    Raises:
        ConfigError: An address cannot be bound. The message names its setting.
    """
    with ExitStack() as opened:
        context: zmq.Context[zmq.Socket[bytes]] = opened.enter_context(zmq.Context())
        for setting, address in addresses.items():
            # Keep all sockets open until the last one is bound, so that duplicate addresses are detected.
            socket = opened.enter_context(open_socket(context, zmq.ROUTER, SocketSettings()))
            configure_server(socket, setting)
            bind(socket, address, setting)
