"""The listener for Redis clients."""

from __future__ import annotations

import socket
from contextlib import AbstractAsyncContextManager

from kvbus.errors import ConfigError
from kvbus.gateway.context import Gateway


def serve_redis(gateway: Gateway, listener: socket.socket) -> AbstractAsyncContextManager[None]:
    """Serve Redis clients on a listening socket during the block, with TLS if the gateway has a context for it."""
    raise ConfigError("this version of kvbus does not serve the Redis protocol; leave out --redis")
