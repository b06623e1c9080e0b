"""The gateway process: it opens the listeners, checks the cluster and serves until it is told to stop."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from importlib.util import find_spec

import structlog

from kvbus.client.aio.client import AsyncClient
from kvbus.errors import ClientError, ConfigError, Unauthorized
from kvbus.gateway.context import Gateway
from kvbus.gateway.http.listener import serve_http
from kvbus.gateway.listeners import bound_address, listen, tls_context
from kvbus.gateway.metrics import Metrics
from kvbus.gateway.settings import Address, Settings
from kvbus.gateway.users import User, Users


@asynccontextmanager
async def running(settings: Settings) -> AsyncGenerator[Mapping[str, Address]]:
    """Run a gateway during the block, and yield the addresses of its listeners ``redis`` and ``http``.

    Raises:
        ConfigError: A file, an address, a user's credentials or a database's keyspace cannot be used.
    """
    if settings.redis is not None and find_spec("hiredis") is None:
        raise ConfigError("--redis needs the package hiredis; install kvbus with the extra gateway: 'kvbus[gateway]'")
    if settings.redis is not None and settings.scripts and find_spec("lupa") is None:
        # An installation from before scripts existed lacks lupa, and its gateway must still start.
        structlog.get_logger().warning("scripts_unavailable", advice="install lupa: pip install 'kvbus[gateway]'")
    async with AsyncExitStack() as stack:
        tls = tls_context(settings.tls_cert, settings.tls_key)
        wanted = {"redis": settings.redis, "http": settings.http}
        sockets = {name: stack.enter_context(listen(at, f"--{name}")) for name, at in wanted.items() if at is not None}
        users = Users.load(
            settings.users, settings.key, lambda key: AsyncClient(settings.nodes, expected=settings.expected, key=key)
        )
        stack.push_async_callback(users.close)
        for problem in await asyncio.gather(*(_find_problem(user, settings) for user in users.all)):
            if problem:
                raise ConfigError(problem)
        gateway = Gateway(settings, users, Metrics(), tls)
        if "redis" in sockets:
            from kvbus.gateway.redis.listener import serve_redis

            await stack.enter_async_context(serve_redis(gateway, sockets["redis"]))
        if "http" in sockets:
            await stack.enter_async_context(serve_http(gateway, sockets["http"]))
        yield {name: bound_address(listener) for name, listener in sockets.items()}


async def _find_problem(user: User, settings: Settings) -> str:
    """Return why the cluster cannot serve this user, or an empty string. The cluster may start after the gateway."""
    try:
        keyspaces = (await user.describe()).keyspaces
    except Unauthorized as error:
        return f"{settings.users}: [{user.name}] key: {error.message}" if settings.users else error.message
    except ClientError as error:
        structlog.get_logger().warning("cluster_unreachable", user=user.name, reason=error.message)
        return ""
    for number, keyspace in settings.databases.items() if settings.redis else ():
        if keyspace not in keyspaces:
            return (
                f"database {number} needs the keyspace {keyspace!r}, but there are only: "
                f"{', '.join(sorted(keyspaces))}; choose one with --db {number}=KEYSPACE, or run kvbus keyspace add"
            )
    return ""


def run_until_signal(serve: Callable[[asyncio.Event], Coroutine[None, None, None]]) -> None:
    """Run ``serve`` on the fastest available event loop. SIGTERM and SIGINT set the event that it receives."""

    async def main() -> None:
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        await serve(stop)

    try:
        from uvloop import new_event_loop
    except ImportError:
        asyncio.run(main())
        return
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(main())
