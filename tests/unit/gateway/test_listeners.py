"""The listeners on loopback sockets, without a cluster."""

import asyncio
import resource
import socket
from contextlib import AsyncExitStack, closing

import pytest
from starlette.responses import Response
from structlog.testing import capture_logs

from kvbus.gateway.http.app import App
from kvbus.gateway.http.connection import serving
from kvbus.gateway.http.operation import Operation
from kvbus.gateway.listeners import Gateway, bound_address, listen
from kvbus.gateway.metrics import Metrics
from kvbus.gateway.redis.listener import serve_redis
from kvbus.gateway.redis.service import Service
from kvbus.gateway.settings import Address, Settings
from kvbus.gateway.users import User, Users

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


def test_connection_that_arrives_before_the_gateway_serves_is_probed_after_five_minutes():
    with listen(ANY_PORT, "--test") as listener, socket.create_connection(bound_address(listener)):
        accepted, _ = listener.accept()
        with accepted:
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 300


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


def redis_gateway(max_clients: int) -> Gateway:
    settings = Settings((), redis=ANY_PORT, redis_max_clients=max_clients)
    return Gateway(settings, Users({}, User("default", client=None)), Metrics(), None)


def test_redis_connection_above_the_limit_is_rejected_until_another_one_closes():
    gateway = redis_gateway(2)

    def open_connections():
        return gateway.metrics.registry.get_sample_value("kvbus_gateway_connections", {"protocol": "redis"})

    async def ping(reader, writer):
        writer.write(b"PING\r\n")
        return await reader.readline()

    async def scenario(listener, connect, server):
        await server.enter_async_context(serve_redis(gateway, listener))
        first, second = await connect(), await connect()
        assert [await ping(*first), await ping(*second)] == [b"+PONG\r\n"] * 2
        rejected, _ = await connect()
        assert await rejected.read() == b"-ERR max number of clients reached\r\n"
        assert (await ping(*first), open_connections()) == (b"+PONG\r\n", 2)
        first[1].write_eof()
        await first[0].read()
        reader, writer = await connect()
        writer.write(b"CONFIG GET maxclients\r\nQUIT\r\n")
        assert await reader.read() == b"*2\r\n$10\r\nmaxclients\r\n$1\r\n2\r\n+OK\r\n"
        writer.close()

    run(scenario)


@pytest.mark.parametrize(("open_files", "clients"), [(1024, 512), (20_000, 10_000), (-1, 10_000)])
def test_redis_clients_get_at_most_half_of_the_open_files(monkeypatch, open_files, clients):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (open_files, open_files))
    with capture_logs() as logs:
        assert Service(redis_gateway(10_000)).max_clients == clients
    assert [each["event"] for each in logs] == ["redis_max_clients_reduced"] * (clients < 10_000)
