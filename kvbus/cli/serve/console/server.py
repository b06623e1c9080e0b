"""The console's HTTP server: its files, and its additions to the gateway's API, which all require the token."""

import asyncio
import secrets
import socket
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from functools import partial
from importlib.resources import files
from pathlib import PurePath

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from kvbus.cli.connection import Target
from kvbus.cli.faults.partition import heal_nodes, partition_nodes
from kvbus.cli.options import DEFAULT_DEADLINE_MS
from kvbus.cli.serve.console.cluster_view import cluster_view
from kvbus.cli.serve.console.key_view import key_page, key_view
from kvbus.cli.status.monitor import Monitor, direct_client
from kvbus.client import AsyncClient, Siblings
from kvbus.errors import BadRequest, ConfigError
from kvbus.gateway.http import keys
from kvbus.gateway.http.access import bearer_token, unauthenticated
from kvbus.gateway.http.app import App
from kvbus.gateway.http.connection import serving
from kvbus.gateway.http.listing import CURSOR, LIMIT, PREFIX
from kvbus.gateway.http.operation import NAME, Call, Operation, Parameter, integer
from kvbus.gateway.metrics import Metrics
from kvbus.gateway.users import DEFAULT_USER, User

_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_MEDIA_TYPES = {".css": "text/css", ".html": "text/html", ".js": "text/javascript", ".svg": "image/svg+xml"}
_LIST_PATH = "/console/keys/{keyspace}"
# A browser cannot put the keys "." and ".." into a path, so the console passes every key in the query string.
_KEY_PATH = "/console/key/{keyspace}"
_KEY = keys.KEY._replace(location="query")
_TTL = Parameter("ttl_ms", "query", integer(1, 1 << 46), "The TTL in milliseconds. Without it, the TTL is removed.")
_REV = Parameter("rev", "query", integer(0, (1 << 64) - 1), "The revision that the key must have (CP).")
_SIDES = Parameter("sides", "query", NAME, "The sides, as for kvbus partition.", is_required=True)


class _Console:
    """The console's clients and operations. The header ``Kvbus-Node`` selects the coordinator of a request."""

    def __init__(self, monitor: Monitor, token: str) -> None:
        self._monitor = monitor
        self._token = token.encode()
        targets = list(monitor.targets.values())
        expected = {target.address: target.member for target in targets}
        self._routed = User(DEFAULT_USER, AsyncClient(list(expected), expected=expected, key=targets[0].key))
        self._direct: dict[Target, User] = {}

    def identify(self, request: Request) -> User:
        if not secrets.compare_digest(bearer_token(request), self._token):
            raise unauthenticated("the token is missing or wrong; open the URL that kvbus ui has printed")
        name = request.headers.get("kvbus-node")
        if name is None:
            return self._routed
        target = self._monitor.targets.get(name)
        if target is None:
            raise BadRequest(f"{name!r} is not a member; choose another node")
        if target not in self._direct:
            self._direct[target] = User(name, direct_client(target, DEFAULT_DEADLINE_MS))
        return self._direct[target]

    def operations(self) -> list[Operation]:
        writes = [
            replace(each, path=_KEY_PATH, parameters=[_KEY if one is keys.KEY else one for one in each.parameters])
            for each in (keys.PUT, keys.DELETE)
        ]
        return [
            Operation("list", "GET", _LIST_PATH, self._keys, "List keys", (keys.KEYSPACE, PREFIX, LIMIT, CURSOR)),
            *writes,
            Operation(
                "create",
                "POST",
                _KEY_PATH,
                self._create,
                "Create an AP key",
                (keys.KEYSPACE, _KEY, _TTL),
                has_body=True,
            ),
            Operation("touch", "PATCH", _KEY_PATH, self._touch, "Set a TTL", (keys.KEYSPACE, _KEY, _TTL, _REV)),
            Operation("inspect", "GET", _KEY_PATH, self._key, "Inspect a key", (keys.KEYSPACE, _KEY)),
            Operation("cluster", "GET", "/console/cluster", self._cluster, "Survey the cluster"),
            Operation("partition", "POST", "/console/partition", self._partition, "Partition the nodes", (_SIDES,)),
            Operation("heal", "POST", "/console/heal", self._heal, "Remove all injected faults"),
        ]

    async def aclose(self) -> None:
        for user in (self._routed, *self._direct.values()):
            await user.close()

    async def _cluster(self, _: Call) -> Response:
        return JSONResponse(cluster_view(self._monitor))

    async def _keys(self, call: Call) -> Response:
        return JSONResponse(await key_page(call))

    async def _key(self, call: Call) -> Response:
        return JSONResponse(await key_view(call, self._monitor.survey()))

    async def _create(self, call: Call) -> Response:
        value = await keys.read_value(call)
        reply = await call.user.client.put_yielding(call.arguments["key"], value, **call.options(_TTL))
        return JSONResponse({"degraded": reply.degraded})

    async def _touch(self, call: Call) -> Response:
        client, key = call.user.client, call.arguments["key"]
        degraded_before = client.degraded_writes
        try:
            touched = await client.touch(key, call.arguments.get("ttl_ms"), **call.options(_REV))
        except Siblings:
            touched = False
        return JSONResponse({"touched": touched, "degraded": client.degraded_writes > degraded_before})

    async def _partition(self, call: Call) -> Response:
        try:
            *_, failed = await asyncio.to_thread(partition_nodes, self._monitor.targets, call.arguments["sides"])
        except ConfigError as error:
            raise BadRequest(str(error)) from error
        return JSONResponse({"failed": failed})

    async def _heal(self, _call: Call) -> Response:
        *_, failed = await asyncio.to_thread(heal_nodes, self._monitor.targets)
        return JSONResponse({"failed": failed})


def _pages() -> Mapping[str, Callable[[], Response]]:
    headers = {"content-security-policy": _POLICY}
    return {
        f"/{file.name}".removesuffix("index.html"): partial(Response, file.read_bytes(), 200, headers, media_type)
        for file in (files("kvbus.cli.serve.console") / "static").iterdir()
        if (media_type := _MEDIA_TYPES.get(PurePath(file.name).suffix))
    }


@asynccontextmanager
async def serve_console(monitor: Monitor, listener: socket.socket, token: str) -> AsyncGenerator[None]:
    """Serve the console on a listening socket during the block."""
    async with aclosing(_Console(monitor, token)) as console:
        app = App(console.operations(), _pages(), console.identify, hosts=None, metrics=Metrics())
        async with serving(app, listener, tls=None):
            yield
