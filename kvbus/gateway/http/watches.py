"""Watches as server-sent events. Source: the HTML standard, "Server-sent events"."""

import asyncio
import json
from collections.abc import AsyncGenerator
from functools import partial

from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from kvbus.client.aio.watch import AsyncChanges
from kvbus.client.failures import Unreachable
from kvbus.errors import ClientError, Overloaded
from kvbus.gateway.http.app import MAX_HEAD_BYTES
from kvbus.gateway.http.keys import KEYSPACE, uses_contexts, version_texts
from kvbus.gateway.http.listing import PREFIX
from kvbus.gateway.http.operation import FLAG, Call, Operation, Parameter, Reply, byte_string
from kvbus.gateway.http.responses import error_body, json_content
from kvbus.system.byte_text import bytes_for_json

MAX_WATCHES = 256
_EVENTS = "text/event-stream"
_START_SECONDS = 5.0
# Without this header, nginx holds events back until its buffer is full.
_HEADERS = {"x-accel-buffering": "no"}
_INITIAL = Parameter("initial", "query", FLAG, "Whether to begin with the current values (true).")
_LAST_EVENT_ID = Parameter(
    "Last-Event-ID",
    "header",
    byte_string(0, MAX_HEAD_BYTES),
    "Marks a reconnection. With initial=false, the stream then begins with the event reset and the current values.",
)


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
            (KEYSPACE, PREFIX, _INITIAL, _LAST_EVENT_ID),
            (Reply(200, "An endless stream of the events change, synced, reset and error.", [_EVENTS]),),
        )

    async def close(self) -> None:
        """End all streams, so that the listener can stop."""
        for changes in list(self._open):
            await changes.aclose()

    async def _watch(self, call: Call) -> Response:
        has_contexts, arguments = await uses_contexts(call), call.arguments
        if call.request.method == "HEAD":
            return StreamingResponse((), headers=_HEADERS, media_type=_EVENTS)
        if len(self._open) >= MAX_WATCHES:
            raise Overloaded(f"the gateway serves {MAX_WATCHES} watches already; watch one common prefix instead")
        # The gateway keeps no history, so only the current values can make up for the changes during a reconnection.
        is_initial = arguments.get(_INITIAL.name, True)
        is_reset = not is_initial and bool(arguments.get(_LAST_EVENT_ID.name))
        changes = call.user.client.watch(
            arguments.get("prefix", b""), initial=is_initial or is_reset, keyspace=arguments["keyspace"]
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
        # An EventSource sends Last-Event-ID only after it has received an id. Other clients may not expect that line.
        has_id = not is_initial and _EVENTS in call.request.headers.get("accept", "")
        return _Stream(changes, _events(changes, has_contexts, has_id=has_id, is_reset=is_reset), self._open)


class _Stream(StreamingResponse):
    """The response to a watch. It stops the watch when the client disconnects."""

    def __init__(self, changes: AsyncChanges, events: AsyncGenerator[str], open_watches: set[AsyncChanges]) -> None:
        super().__init__(events, headers=_HEADERS, media_type=_EVENTS)
        self._changes = changes
        self._open = open_watches

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._open.discard(self._changes)
            await self._changes.aclose()


async def _events(changes: AsyncChanges, has_contexts: bool, *, has_id: bool, is_reset: bool) -> AsyncGenerator[str]:
    event = partial(_event, has_id=has_id)
    if is_reset:
        yield event("reset", {})
    try:
        async for change in changes:
            if change.key is None:
                yield event("synced", {})
                continue
            tag, context = version_texts(change.rev, change.ctx if has_contexts else None)
            version = {"etag": tag, "context": context} if context else {"etag": tag}
            yield event("change", {"key": bytes_for_json(change.key), **json_content(change), **version})
            # Neither step waits while changes are queued, so a long backlog would hold up all other clients.
            await asyncio.sleep(0)
    except ClientError as error:
        yield event("error", error_body(error))


def _event(name: str, data: object, *, has_id: bool) -> str:
    id_line = "id: 1\n" if has_id else ""
    return f"event: {name}\ndata: {json.dumps(data)}\n{id_line}\n"
