"""The gateway process: it opens the listeners, checks the cluster and serves until it is told to stop."""

import asyncio
import os
import signal
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import structlog

from kvbus.client.aio.client import AsyncClient
from kvbus.errors import ClientError, ConfigError, Unauthorized
from kvbus.gateway.http.listener import serve_http
from kvbus.gateway.listeners import Gateway, bound_address, listen, tls_context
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

        def connect(key: str | Path | None) -> AsyncClient:
            return AsyncClient(
                settings.nodes,
                routing=settings.routing,
                expected=settings.expected,
                key=key,
                failure_timeout_ms=settings.failure_timeout_ms,
            )

        users = Users.load(settings.users, settings.key, connect)
        stack.push_async_callback(users.close)
        is_reachable = any(await asyncio.gather(*(_check_credentials(user, settings) for user in users.all)))
        gateway = Gateway(settings, users, Metrics(), tls)
        if "redis" in sockets:
            from kvbus.gateway.databases import Databases
            from kvbus.gateway.redis.listener import serve_redis

            creators = [user.client for user in users.all]
            if settings.create and settings.users and (settings.key or os.environ.get("KVBUS_KEY")):
                creators.append(await stack.enter_async_context(connect(settings.key)))
            connect_to = partial(AsyncClient, routing="direct", key=users.all[0].key)
            databases = Databases(settings, users.all[0], creators, connect_to)
            if not (is_reachable and await databases.prepare()):
                stack.callback(asyncio.create_task(databases.keep_trying()).cancel)
            await stack.enter_async_context(serve_redis(gateway, sockets["redis"]))
        if "http" in sockets:
            await stack.enter_async_context(serve_http(gateway, sockets["http"]))
        yield {name: bound_address(listener) for name, listener in sockets.items()}


async def _check_credentials(user: User, settings: Settings) -> bool:
    """Return whether a node has accepted the user. The cluster may start after the gateway."""
    try:
        await user.describe()
    except Unauthorized as error:
        where = f"{settings.users}: [{user.name}] key: " if settings.users else ""
        raise ConfigError(where + error.message) from error
    except ClientError as error:
        structlog.get_logger().warning("cluster_unreachable", user=user.name, reason=error.message)
        return False
    return True


def run_until_signal(serve: Callable[[asyncio.Event], Coroutine[None, None, None]]) -> None:
    """Run ``serve`` on the fastest available event loop. SIGTERM and SIGINT set the event that it receives."""

    async def main() -> None:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            try:
                loop.add_signal_handler(number, stop.set)
            except NotImplementedError:
                # The web console also runs on Windows, whose loops have no signal handlers.
                signal.signal(number, lambda number, frame: loop.call_soon_threadsafe(stop.set))
        await serve(stop)

    try:
        from uvloop import new_event_loop
    except ImportError:
        asyncio.run(main())
        return
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(main())
