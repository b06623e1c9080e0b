"""The listeners on loopback sockets, without a cluster."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, closing

from starlette.responses import Response

from kvbus.gateway.http.app import App
from kvbus.gateway.http.connection import serving
from kvbus.gateway.http.operation import Operation
from kvbus.gateway.listeners import bound_address, listen
from kvbus.gateway.metrics import Metrics
from kvbus.gateway.settings import Address

ANY_PORT = Address("127.0.0.1", 0)
PATIENCE_SECONDS = 20


def run(scenario) -> None:
    """Run a scenario with a listening socket, a function that connects to it, and a stack for its server."""

    async def main():
        async with AsyncExitStack() as clients, AsyncExitStack() as server, asyncio.timeout(PATIENCE_SECONDS):
            listener = clients.enter_context(listen(ANY_PORT, "--test"))
            address = bound_address(listener)

            async def connect():
                reader, writer = await asyncio.open_connection(*address)
                return reader, clients.enter_context(closing(writer))

            await scenario(listener, connect, server)

    asyncio.run(main())


def test_stopping_http_listener_finishes_the_request_in_flight_and_starts_no_other():
    request = b"POST /write HTTP/1.1\r\nHost: localhost\r\n\r\n"
    started, may_finish = asyncio.Queue(), asyncio.Event()

    async def write(call):
        started.put_nowait(call)
        await may_finish.wait()
        return Response(status_code=204)

    async def scenario(listener, connect, server):
        app = App([Operation("write", "POST", "/write", write, "Write")], {}, lambda _: None, None, Metrics())
        await server.enter_async_context(serving(app, listener, None))
        (idle, _), (busy, writer) = await connect(), await connect()
        writer.write(request * 2)
        await started.get()
        stopping = asyncio.create_task(server.aclose())
        assert await idle.read() == b""
        may_finish.set()
        assert (await busy.read()).count(b"HTTP/1.1 204") == 1
        await stopping
        assert started.empty()

    run(scenario)
