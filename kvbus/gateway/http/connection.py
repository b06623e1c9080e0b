"""The HTTP server: uvicorn's protocol, with limits on the number of connections and on clients that stall."""

import asyncio
import re
import socket
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from http import HTTPStatus
from ssl import SSLContext
from typing import Any

import h11
from uvicorn import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from kvbus.gateway.http.app import HEAD_TOO_LARGE, MAX_HEAD_BYTES, App
from kvbus.gateway.http.responses import SAFETY_HEADERS, Refused, error_code, error_response
from kvbus.gateway.listeners import BACKLOG
from kvbus.gateway.metrics import Metrics

MAX_CONNECTIONS = 4096
PATIENCE_SECONDS = 30.0
"""A connection is closed if it makes no progress from one check to the next. This is the time between checks."""
_DRAIN_SECONDS = 5.0
_TINY_SIZES = range(1, 64)
# Each chunk is matched together with the line break that ends the previous one.
_TINY_CHUNKS = re.compile(rb"(?s:\r\n0*+(?:%b))+" % b"|".join(rb"(?i:%x)\r\n%b" % (n, b"." * n) for n in _TINY_SIZES))
_DATA_AFTER_SIZE = b"|".join(rb"(?<=[\n0](?i:%x)\r\n)%b" % (n, b"." * n) for n in _TINY_SIZES)
_CHUNK_DATA = re.compile(rb"(?s)\r\n[^\r]++\r\n(%b)" % _DATA_AFTER_SIZE)
_ONE_BYTE_CHUNKS = re.compile(rb"(?s:\r\n1\r\n.)+")


def _data_of(chunks: bytearray) -> bytes:
    """Return the data in a run of tiny chunks. If each chunk holds one byte, the data is every sixth byte."""
    return bytes(chunks[5::6]) if _ONE_BYTE_CHUNKS.fullmatch(chunks) else b"".join(_CHUNK_DATA.findall(chunks))


class _Parser(h11.Connection):
    """h11's parser, which joins tiny chunks. h11 alone needs over ten seconds for 1 MiB in chunks of one byte."""

    def next_event(self) -> Any:
        event: Any = super().next_event()
        if type(event) is h11.Data and event.chunk_end:
            # The buffer is private. If a later h11 changes it, h11 parses each chunk itself.
            buffer = getattr(self, "_receive_buffer", None)
            unread, extract = getattr(buffer, "_data", None), getattr(buffer, "maybe_extract_at_most", None)
            run = _TINY_CHUNKS.match(unread) if isinstance(unread, bytearray) else None
            if run and extract and (chunks := extract(run.end())):
                return h11.Data(b"".join([event.data, _data_of(chunks)]))
        return event


class HttpConnection(H11Protocol):
    """One client's connection. uvicorn alone would wait for ever for a request, or for a client to read."""

    def __init__(self, config: Config, state: ServerState, metrics: Metrics) -> None:
        super().__init__(config, state, {})
        self.conn = _Parser(h11.SERVER, MAX_HEAD_BYTES)
        self._metrics = metrics
        self._progress = 0
        self._waited_at: tuple[int, int] | None = (0, 0)
        self._watchdog: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        """Start the watchdog, or reject the connection if there are too many."""
        super().connection_made(transport)
        self._metrics.connections.labels("http").inc()
        self._watchdog = self.loop.call_later(PATIENCE_SECONDS, self._check_progress)
        if len(self.connections) > MAX_CONNECTIONS:
            self._refuse(Refused(503, "overloaded", f"the gateway has {MAX_CONNECTIONS} connections; retry later"))

    def connection_lost(self, exc: Exception | None) -> None:
        if self._watchdog is not None:
            self._watchdog.cancel()
            self._metrics.connections.labels("http").dec()
        super().connection_lost(exc)

    def on_response_complete(self) -> None:
        self._progress += 1
        super().on_response_complete()

    def resume_writing(self) -> None:
        self._progress += 1
        super().resume_writing()

    def send_400_response(self, msg: str) -> None:
        """Reject input that is not HTTP. uvicorn's own method fails if a response has already begun."""
        if self.conn.our_state is h11.IDLE and len(self.conn.trailing_data[0]) > MAX_HEAD_BYTES:
            self._refuse(Refused(431, "too_large", HEAD_TOO_LARGE))
        else:
            self._refuse(Refused(400, "bad_request", "the request is not valid HTTP/1.1; check the scheme and port"))

    def _refuse(self, error: Refused) -> None:
        self._metrics.errors.labels("http", error_code(error)).inc()
        if self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            response = error_response(error)
            headers = {**response.headers, **SAFETY_HEADERS, "connection": "close"}
            lines = [f"HTTP/1.1 {error.status} {HTTPStatus(error.status).phrase}", *map(": ".join, headers.items())]
            self.transport.write("\r\n".join([*lines, "", ""]).encode() + response.body)
        if self.cycle:
            # Keep the handler from writing a second response.
            self.cycle.disconnected = True
        self.transport.close()

    def _check_progress(self) -> None:
        unsent = self.transport.get_write_buffer_size()
        is_waiting = unsent or self.conn.their_state in (h11.IDLE, h11.SEND_BODY)
        state = (self._progress, unsent) if is_waiting else None
        if state is not None and state == self._waited_at:
            self.transport.abort()
            return
        self._waited_at = state
        self._watchdog = self.loop.call_later(PATIENCE_SECONDS, self._check_progress)


@asynccontextmanager
async def serving(app: App, listener: socket.socket, tls: SSLContext | None) -> AsyncGenerator[None]:
    """Serve ``app`` during the block. Afterwards, the requests in flight have a few seconds to finish."""
    config = Config(
        app,
        interface="asgi3",
        http="h11",
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        timeout_keep_alive=int(2 * PATIENCE_SECONDS),
    )
    config.load()
    state = ServerState()
    server = await asyncio.get_running_loop().create_server(
        lambda: HttpConnection(config, state, app.metrics), sock=listener, ssl=tls, backlog=BACKLOG
    )
    try:
        yield
    finally:
        server.close()
        # Otherwise a kept-alive connection could start a write that is then cut off without a response.
        for connection in list(state.connections):
            connection.shutdown()
        if state.tasks:
            await asyncio.wait(state.tasks, timeout=_DRAIN_SECONDS)
        for connection in list(state.connections):
            connection.transport.abort()
        if state.tasks:
            await asyncio.wait(state.tasks, timeout=_DRAIN_SECONDS)
        # The transports close their sockets in the next iteration of the loop.
        await asyncio.sleep(0)
