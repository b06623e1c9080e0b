"""The operations on one key. A write can name a revision (CP) or a causal context (AP).

Source: docs/guides/gateway.md, "HTTP".
"""

import re
from functools import partial
from typing import NamedTuple

from starlette.responses import JSONResponse, Response

from kvbus.client.facts import KeyspaceFacts
from kvbus.client.replies import CollectionGet, GetReply
from kvbus.core.keyspace import raise_limit_advice
from kvbus.core.quorum import LEVELS
from kvbus.core.request import MAX_DEADLINE_MS
from kvbus.errors import BadRequest, Conflict, Overloaded, TooLarge, Unsupported
from kvbus.gateway.http.conditions import CONTEXT, IF_MATCH, IF_NONE_MATCH, READ_CONDITIONS, Conditions, context_text
from kvbus.gateway.http.operation import (
    FLAG,
    NAME,
    Call,
    Operation,
    Parameter,
    Reply,
    byte_string,
    integer,
    one_of,
)
from kvbus.gateway.http.responses import Refused, json_content

MAX_KEY_BYTES = 1024
RAW = "application/octet-stream"
JSON = "application/json"
_OWN_TAG = re.compile(r'(?:W/)?"rev-(?P<rev>[0-9]{1,19})"')
_DEFAULT_DEADLINE_MS = 5000
_REPLICAS = integer(1, 255)

KEYSPACE = Parameter("keyspace", "path", NAME, "The keyspace, for example default.", is_required=True)
KEY = Parameter("key", "path", byte_string(1, MAX_KEY_BYTES), "The percent-encoded key.", is_required=True)
_DEADLINE = Parameter("deadline_ms", "query", integer(1, MAX_DEADLINE_MS), "The timeout. The default is 5000.")
_TTL = Parameter("ttl_ms", "query", integer(1, 1 << 46), "The TTL in milliseconds.")
_LEVEL = Parameter("cl", "query", one_of(*LEVELS), "A consistency level (AP).")
READ_OPTIONS = (
    Parameter("r", "query", _REPLICAS, "The number of replicas that must respond (AP)."),
    Parameter("pr", "query", _REPLICAS, "The number of the key's owners that must respond (AP)."),
    _LEVEL,
    Parameter("stale", "query", FLAG, "Whether any replica may respond from its local data (CP)."),
    _DEADLINE,
)
_WRITE_OPTIONS = (
    Parameter("w", "query", _REPLICAS, "The number of replicas that must store the write (AP)."),
    Parameter("pw", "query", _REPLICAS, "The number of the key's owners that must store the write (AP)."),
    _LEVEL,
    _DEADLINE,
)
_BY = Parameter("by", "query", integer(-(1 << 63), (1 << 63) - 1), "The amount to add. The default is 1.")
_ID = Parameter("id", "query", byte_string(1, 64), "An idempotency key, which makes a retry safe for an hour (CP).")


class _Version(NamedTuple):
    """The revision that a write requires, or the causal context that it replaces."""

    rev: int | None = None
    ctx: bytes | None = None


async def checked_keyspace(call: Call) -> KeyspaceFacts:
    """Return the settings of the call's keyspace.

    Raises:
        UnknownKeyspace: The keyspace does not exist.
        BadRequest: A quorum exceeds the number of replicas. The node's ``no_quorum`` would invite useless retries.
    """
    settings = await call.user.keyspace(call.arguments["keyspace"])
    for name in ("r", "pr", "w", "pw"):
        if call.arguments.get(name, 0) > settings.replicas:
            await call.user.refresh()
            settings = await call.user.keyspace(call.arguments["keyspace"])
        if call.arguments.get(name, 0) > settings.replicas:
            raise BadRequest(f"{name} must be at most {settings.replicas}, which is the number of replicas")
    return settings


async def uses_contexts(call: Call) -> bool:
    """Return whether writes to the call's keyspace take a causal context into account."""
    settings = await call.user.keyspace(call.arguments["keyspace"])
    return not (settings.is_last_write_wins or settings.is_typed)


def revision_tag(rev: int) -> str:
    """Return the ETag of a revision."""
    return f'"rev-{rev}"'


def version_texts(rev: int | None, ctx: bytes | None) -> tuple[str | None, str | None]:
    """Return the ETag and the ``Kvbus-Context`` of a version. A revision has only the former."""
    if rev is not None:
        return revision_tag(rev), None
    return (None, None) if ctx is None else (f'"{context_text(ctx)}"', context_text(ctx))


async def _version_headers(call: Call, rev: int | None, ctx: bytes | None, is_degraded: bool) -> dict[str, str]:
    tag, context = version_texts(rev, ctx if await uses_contexts(call) else None)
    headers = {"etag": tag, "kvbus-context": context, "kvbus-degraded": "true" if is_degraded else None}
    return {name: value for name, value in headers.items() if value}


async def _read(call: Call) -> GetReply:
    key, is_typed = call.arguments["key"], (await checked_keyspace(call)).is_typed
    return await call.user.client.get(key, with_ttl=True, any_type=is_typed, **call.options(*READ_OPTIONS))


def _exists(reply: GetReply) -> bool:
    return bool(reply.values) or isinstance(reply, CollectionGet)


def _condition_failed(header: str, tag: str | None) -> Refused:
    message = f"the condition in {header} does not hold; read the key again"
    return Refused(412, Conflict.code, message, {"etag": tag} if tag else None)


async def _get(call: Call) -> Response:
    """Respond with a key's value, set, map or siblings, or with 404. Conditions apply only to the status 200."""
    reply = await call.user.with_current_settings(partial(_read, call))
    headers = await _version_headers(call, reply.rev, reply.ctx, reply.degraded)
    if not _exists(reply):
        raise Refused(404, "not_found", "the key does not exist", headers)
    if len(reply.values) > 1:
        return JSONResponse({**json_content(reply), "ttls_ms": reply.ttls_ms}, 300, headers)
    if reply.ttl_ms is not None:
        headers["kvbus-ttl-ms"] = str(reply.ttl_ms)
    failed = Conditions.of(call.arguments).failed_header(headers.get("etag"), exists=True)
    if failed == IF_NONE_MATCH.name:
        return Response(status_code=304, headers=headers)
    if failed:
        raise _condition_failed(failed, headers.get("etag"))
    if isinstance(reply, CollectionGet):
        return JSONResponse(json_content(reply), headers=headers)
    return Response(reply.value, headers=headers, media_type=RAW)


async def _put(call: Call) -> Response:
    version = await call.user.with_current_settings(partial(_named_version, call))
    return await _write(call, await read_value(call), version)


async def _delete(call: Call) -> Response:
    """Delete a key. Deleting a key that does not exist succeeds."""
    return await _write(call, None, await call.user.with_current_settings(partial(_named_version, call)))


async def _incr(call: Call) -> Response:
    arguments = call.arguments
    await checked_keyspace(call)
    number = await call.user.client.incr(
        arguments["key"], arguments.get("by", 1), **call.options(_ID, _TTL, *_WRITE_OPTIONS)
    )
    return JSONResponse(number)


async def _named_version(call: Call) -> _Version | None:
    """Return the version that the conditions of a write name, or None if only a read can evaluate them."""
    keyspace = call.arguments["keyspace"]
    await checked_keyspace(call)
    if_match, if_none_match = Conditions.of(call.arguments)
    ctx, has_conditions = call.arguments.get(CONTEXT.name), (if_match, if_none_match) != (None, None)
    if ctx is None and not has_conditions:
        return _Version()
    is_ap = (await call.user.keyspace(keyspace)).capabilities.merges_writes
    keeps_siblings = is_ap and await uses_contexts(call)
    if is_ap and has_conditions:
        fix = "use a CP keyspace"
        if keeps_siblings:
            fix += f", or send back the header {CONTEXT.name} instead, which keeps concurrent writes as siblings"
        raise Unsupported(f"keyspace {keyspace} is AP and cannot check a condition; {fix}")
    if ctx is not None:
        if not keeps_siblings:
            fix = f"leave out {CONTEXT.name}" if is_ap else f"send the ETag as If-Match instead of {CONTEXT.name}"
            raise Unsupported(f"keyspace {keyspace} keeps no siblings; {fix}")
        return _Version(ctx=ctx)
    if quorums := [each.name for each in _WRITE_OPTIONS if each is not _DEADLINE and each.name in call.arguments]:
        raise Unsupported(f"a conditional write always needs a majority; leave out {quorums[0]}")
    if own := _OWN_TAG.fullmatch(if_match) if if_match and if_none_match is None else None:
        return _Version(rev=int(own["rev"]))
    return _Version(rev=0) if (if_match, if_none_match) == (None, "*") else None


async def _matching_revision(call: Call) -> _Version:
    """Read a key of a CP keyspace, and return its revision if the conditions hold."""
    reply = await call.user.with_current_settings(partial(_read, call))
    if reply.rev is None:
        raise Unsupported(f"keyspace {call.arguments['keyspace']} has no revisions to compare; use a CP keyspace")
    tag = revision_tag(reply.rev)
    if failed := Conditions.of(call.arguments).failed_header(tag, exists=_exists(reply)):
        raise _condition_failed(failed, tag)
    return _Version(rev=reply.rev)


async def read_value(call: Call) -> bytes:
    """Read the request's body, up to the keyspace's limit for values."""
    keyspace = call.arguments["keyspace"]
    limit = (await call.user.keyspace(keyspace)).value_bytes

    async def check(size: int) -> None:
        nonlocal limit
        if size > limit and size > (limit := (await call.user.refresh()).keyspace(keyspace).value_bytes):
            advice = raise_limit_advice(size, keyspace)
            raise TooLarge(f"a value may have at most {limit} bytes (value_bytes); store less{advice}")

    await check(int(call.request.headers.get("content-length", 0)))
    body = bytearray()
    async for chunk in call.request.stream():
        body += chunk
        await check(len(body))
    return bytes(body)


async def _write(call: Call, value: bytes | None, version: _Version | None) -> Response:
    """Write a value, or delete the key if it is None. Without ``version``, a conflict causes a new evaluation."""
    client, key, options = call.user.client, call.arguments["key"], call.options(_TTL, *_WRITE_OPTIONS)
    deadline = call.user.clock.monotonic() + options.get(_DEADLINE.name, _DEFAULT_DEADLINE_MS) / 1000
    while version is not None or call.user.clock.monotonic() < deadline:
        rev, ctx = version or await _matching_revision(call)
        try:
            if rev is not None:
                reply = await client.cas(key, value, rev=rev, **options)
            elif value is None:
                reply = await client.delete(key, ctx=ctx, **options)
            else:
                reply = await client.put(key, value, ctx=ctx, **options)
        except Conflict as error:
            if version is None:
                continue
            current = error.details.get("rev")
            tag = revision_tag(current) if isinstance(current, int) else None
            raise Refused(412, error.code, error.message, {"etag": tag} if tag else None) from None
        return Response(status_code=204, headers=await _version_headers(call, reply.rev, reply.ctx, reply.degraded))
    raise Overloaded("other clients kept changing the key, and nothing was written; retry, or raise deadline_ms")


_PATH = "/v1/kv/{keyspace}/{key}"
_VERSION = ("ETag", CONTEXT.name, "Kvbus-Degraded")
_WRITE_REPLIES = (
    Reply(204, "The write is acknowledged.", headers=_VERSION),
    Reply(412, "A condition does not hold. Nothing was written.", [JSON], "Error", ["ETag"]),
)
GET = Operation(
    "get",
    "GET",
    _PATH,
    _get,
    "Read a key",
    (KEYSPACE, KEY, *READ_OPTIONS, *READ_CONDITIONS),
    (
        Reply(200, "The raw value, or a set or a map as JSON.", (RAW, JSON), "Content", (*_VERSION, "Kvbus-TTL-Ms")),
        Reply(300, "The key has siblings. Merge them, and PUT with this context.", [JSON], "Content", _VERSION),
        Reply(304, "The key matches If-None-Match.", headers=(*_VERSION, "Kvbus-TTL-Ms")),
        Reply(404, "The key or the keyspace does not exist.", [JSON], "Error", _VERSION),
        Reply(412, "The key does not match If-Match.", [JSON], "Error", ["ETag"]),
    ),
)
PUT = Operation(
    "put",
    "PUT",
    _PATH,
    _put,
    "Write a key",
    (KEYSPACE, KEY, _TTL, *_WRITE_OPTIONS, IF_MATCH, IF_NONE_MATCH, CONTEXT),
    (*_WRITE_REPLIES, Reply(415, "The body has a Content-Encoding.", [JSON], "Error")),
    has_body=True,
)
DELETE = Operation(
    "delete",
    "DELETE",
    _PATH,
    _delete,
    "Delete a key",
    (KEYSPACE, KEY, *_WRITE_OPTIONS, IF_MATCH, IF_NONE_MATCH, CONTEXT),
    _WRITE_REPLIES,
)
INCR = Operation(
    "incr",
    "POST",
    "/v1/incr/{keyspace}/{key}",
    _incr,
    "Add to a counter",
    (KEYSPACE, KEY, _BY, _ID, _TTL._replace(description="The TTL if the increment creates the key."), *_WRITE_OPTIONS),
    (Reply(200, "The new number.", [JSON], "Number"),),
)
