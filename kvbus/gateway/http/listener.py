"""The listener for HTTP clients."""

from __future__ import annotations

import socket
from contextlib import AbstractAsyncContextManager

from kvbus.errors import ConfigError
from kvbus.gateway.context import Gateway


def serve_http(gateway: Gateway, listener: socket.socket) -> AbstractAsyncContextManager[None]:
    """Serve HTTP clients on a listening socket during the block, with TLS if the gateway has a context for it."""
    raise ConfigError("this version of kvbus does not serve HTTP; leave out --http")
