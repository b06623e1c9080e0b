"""The listener for Redis clients."""

import asyncio
import socket
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from kvbus.gateway.listeners import BACKLOG, Gateway
from kvbus.gateway.redis.connection import RedisConnection
from kvbus.gateway.redis.service import Service

_HANDSHAKE_SECONDS = 10.0


@asynccontextmanager
async def serve_redis(gateway: Gateway, listener: socket.socket) -> AsyncGenerator[None]:
    """Serve Redis clients on a listening socket during the block, with TLS if the gateway has a context for it.

    After the block, the commands that are in flight still get their replies.
    """
    service = Service(gateway)
    connections: set[RedisConnection] = set()
    server = await asyncio.get_running_loop().create_server(
        lambda: RedisConnection(service, connections),
        sock=listener,
        backlog=BACKLOG,
        ssl=gateway.tls,
        ssl_handshake_timeout=_HANDSHAKE_SECONDS if gateway.tls else None,
    )
    try:
        yield
    finally:
        server.close()
        for connection in list(connections):
            connection.finish()
        if connections:
            closed = [connection.closed for connection in connections]
            await asyncio.wait(closed, timeout=gateway.settings.redis_deadline_ms / 1000)
        for connection in list(connections):
            connection.abort()
        await service.close()
