"""The listening sockets, and the state and the TLS context that the gateway's listeners share."""

import socket
import ssl
import sys
from pathlib import Path
from typing import NamedTuple

from kvbus.errors import ConfigError
from kvbus.gateway.metrics import Metrics
from kvbus.gateway.settings import Address, Settings
from kvbus.gateway.users import Users

BACKLOG = 1024
_KEEP_ALIVE = {"TCP_KEEPIDLE": 300, "TCP_KEEPALIVE": 300, "TCP_KEEPINTVL": 100, "TCP_KEEPCNT": 3}
"""The defaults of Redis: a first probe after 300 s, and three probes in all. macOS has ``TCP_KEEPALIVE`` instead."""


class Gateway(NamedTuple):
    """The settings, users, metrics and TLS context of a running gateway. ``tls`` is None without TLS."""

    settings: Settings
    users: Users
    metrics: Metrics
    tls: ssl.SSLContext | None


def listen(address: Address, option: str) -> socket.socket:
    """Open a listening socket."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    # asyncio disables Nagle's algorithm only on sockets that state their protocol.
    listener = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        # On Windows, this option would let two programs listen on one port.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, sys.platform != "win32")
        _enable_keep_alive(listener)
        listener.bind(address)
        listener.listen(BACKLOG)
    except (OSError, TypeError) as error:
        listener.close()
        reason = error.strerror if isinstance(error, OSError) else "the host name is invalid"
        raise ConfigError(f"{option} {address} cannot be bound ({reason}); choose another address or port") from error
    return listener


def _enable_keep_alive(listener: socket.socket) -> None:
    """Probe idle connections, which finds vanished clients and keeps load balancers from forgetting the others.

    A connection inherits these options when it arrives, so they must be set before the socket listens.
    """
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEP_ALIVE.items():
        # Not every version of Windows accepts these options, and only the web console runs there.
        if hasattr(socket, name) and sys.platform != "win32":
            listener.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def bound_address(listener: socket.socket) -> Address:
    """Return the address of a listening socket, with the port that the system has chosen."""
    host, port, *_ = listener.getsockname()
    return Address(host, port)


def tls_context(certificate: Path | None, key: Path | None) -> ssl.SSLContext | None:
    """Return the server's TLS context, or None without a certificate. The certificate's file may contain the key."""
    if certificate is None:
        return None
    for path in (certificate, key or certificate):
        try:
            path.open("rb").close()
        except OSError as error:
            raise ConfigError(f"{path} cannot be read ({error.strerror}); check --tls-cert and --tls-key") from error

    def refuse_passphrase() -> str:
        raise ConfigError(f"{key or certificate} has a passphrase; remove it with: openssl pkey -in FILE -out NEW")

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate, key, refuse_passphrase)
    except ssl.SSLError as error:
        raise ConfigError(
            f"--tls-cert {certificate} and --tls-key {key or '(not given)'} are not a certificate and its private key; "
            "give both as PEM files in ASCII"
        ) from error
    return context
