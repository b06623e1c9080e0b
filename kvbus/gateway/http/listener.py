"""The listener for HTTP clients."""

import socket
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial

from prometheus_client import generate_latest
from starlette.responses import JSONResponse, Response

from kvbus import __version__
from kvbus.gateway.http import keys
from kvbus.gateway.http.access import authenticate
from kvbus.gateway.http.app import App
from kvbus.gateway.http.connection import serving
from kvbus.gateway.http.listing import LIST
from kvbus.gateway.http.openapi import describe
from kvbus.gateway.http.status import STATUS
from kvbus.gateway.http.watches import Watches
from kvbus.gateway.listeners import Gateway

_DESCRIPTION_PATH = "/v1/openapi.json"
_METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"


@asynccontextmanager
async def serve_http(gateway: Gateway, listener: socket.socket) -> AsyncGenerator[None]:
    """Serve HTTP clients on a listening socket during the block, with TLS if the gateway has a context for it."""
    watches, needs_password = Watches(), gateway.users.anonymous is None
    operations = (keys.GET, keys.PUT, keys.DELETE, keys.INCR, LIST, watches.operation, STATUS)
    app = App(
        operations,
        pages={
            "/": lambda: JSONResponse({"name": "kvbus gateway", "version": __version__, "openapi": _DESCRIPTION_PATH}),
            "/healthz": lambda: JSONResponse({"status": "ok"}),
            "/metrics": lambda: Response(generate_latest(gateway.metrics.registry), media_type=_METRICS_TYPE),
            _DESCRIPTION_PATH: lambda: JSONResponse(describe(operations, needs_password=needs_password)),
        },
        identify=partial(authenticate, users=gateway.users),
        hosts=None if needs_password else gateway.settings.hosts,
        metrics=gateway.metrics,
    )
    async with serving(app, listener, gateway.tls):
        try:
            yield
        finally:
            await watches.close()
