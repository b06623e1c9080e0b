"""Watches as server-sent events. Source: the HTML standard, "Server-sent events"."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator

from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from kvbus.client.aio.watch import AsyncChanges
from kvbus.client.failures import Unreachable
from kvbus.errors import ClientError, Overloaded
from kvbus.gateway.http.keys import KEYSPACE, entity_tag, uses_contexts
from kvbus.gateway.http.listing import PREFIX
from kvbus.gateway.http.operation import FLAG, Call, Operation, Parameter, Reply
from kvbus.gateway.http.responses import error_body, json_content
from kvbus.system.byte_text import bytes_for_json

MAX_WATCHES = 256
_EVENTS = "text/event-stream"
_START_SECONDS = 5.0


class Watches:
    """The open watches of one listener."""

    def __init__(self) -> None:
        self._open: set[AsyncChanges] = set()
        self.operation = Operation(
            "watch",
            "GET",
            "/v1/watch/{keyspace}",
            self._watch,
            "Watch keys by prefix",
            (KEYSPACE, PREFIX, Parameter("initial", "query", FLAG, "Whether to begin with the current values (true).")),
            (Reply(200, "An endless stream of the events change, synced and error.", [_EVENTS]),),
        )

    async def close(self) -> None:
        """End all streams, so that the listener can stop."""
        for changes in list(self._open):
            await changes.aclose()

    async def _watch(self, call: Call) -> Response:
        has_contexts, arguments = await uses_contexts(call), call.arguments
        if call.request.method == "HEAD":
            return StreamingResponse((), media_type=_EVENTS)
        if len(self._open) >= MAX_WATCHES:
            raise Overloaded(f"the gateway serves {MAX_WATCHES} watches already; watch one common prefix instead")
        changes = call.user.client.watch(
            arguments.get("prefix", b""), initial=arguments.get("initial", True), keyspace=arguments["keyspace"]
        )
        self._open.add(changes)
        try:
            # Once the client has the status 200, the watch must report every later write.
            await asyncio.wait_for(changes.__aenter__(), _START_SECONDS)
        except (ClientError, TimeoutError) as error:
            self._open.discard(changes)
            await changes.aclose()
            if isinstance(error, ClientError):
                raise
            raise Unreachable("the watch did not start in time; see whether nodes are down: kvbus check") from None
        return _Stream(changes, has_contexts, self._open)


class _Stream(StreamingResponse):
    """The response to a watch. It stops the watch when the client disconnects."""

    def __init__(self, changes: AsyncChanges, has_contexts: bool, open_watches: set[AsyncChanges]) -> None:
        super().__init__(_events(changes, has_contexts), media_type=_EVENTS)
        self._changes = changes
        self._open = open_watches

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._open.discard(self._changes)
            await self._changes.aclose()


async def _events(changes: AsyncChanges, has_contexts: bool) -> AsyncGenerator[str]:
    try:
        async for change in changes:
            if change.key is None:
                yield _event("synced", {})
                continue
            tag = entity_tag(change.rev, change.ctx if has_contexts else None)
            yield _event("change", {"key": bytes_for_json(change.key), **json_content(change), "etag": tag})
            # Neither step waits while changes are queued, so a long backlog would hold up all other clients.
            await asyncio.sleep(0)
    except ClientError as error:
        yield _event("error", error_body(error))


def _event(name: str, data: object) -> str:
    return f"event: {name}\ndata: {json.dumps(data)}\n\n"
