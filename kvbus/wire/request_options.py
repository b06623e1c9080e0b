"""The fields of each operation, and their conversion to request options. Source: PROTOCOL.md, "Request fields"."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from kvbus.core.membership.features import gated_settings
from kvbus.core.request import (
    DEFAULT_OPTIONS,
    MAX_DEADLINE_MS,
    Options,
)
from kvbus.core.topology.change_requests import MEMBER_OPERATIONS
from kvbus.core.watch.handler import WATCH
from kvbus.errors import BadRequest, Unsupported
from kvbus.wire import fault_requests, request_fields

MAX_TTL_MS = 1 << 46
_ADMIN_OPS = ("admin.flush", "admin.compact", "admin.digests", "admin.repair")
NODE_OPS = frozenset(
    {"hello", "ping", "topology", "stats", WATCH, *_ADMIN_OPS, *MEMBER_OPERATIONS, *fault_requests.FIELDS}
)
_COMMON = frozenset({"id", "op", "ks", "deadline_ms"})
_READ_OPTIONS = frozenset({"r", "pr", "cl", "stale", "receipt"})
_WRITE_OPTIONS = frozenset({"w", "pw", "cl", "session", "seq", "rev", "receipt"})
_FIELDS: Mapping[str, frozenset[str]] = {
    "get": _COMMON | _READ_OPTIONS | {"key", "explain", "with_ttl"},
    "mget": _COMMON | _READ_OPTIONS | {"keys", "with_ttl"},
    "put": _COMMON | _WRITE_OPTIONS | {"key", "value", "ctx", "ttl_ms"},
    "mput": _COMMON | _WRITE_OPTIONS | {"keys", "values", "ctxs", "ttl_ms"},
    "delete": _COMMON | _WRITE_OPTIONS | {"key", "ctx"},
    "cas": _COMMON | _WRITE_OPTIONS | {"key", "value", "ttl_ms"},
    "incr": _COMMON | _WRITE_OPTIONS | {"key", "by", "once", "ttl_ms"},
    "scan": _COMMON | _READ_OPTIONS | {"prefix", "limit", "cursor", "with_values", "with_ttl"},
    "hello": _COMMON | {"v", "client"},
    "ping": _COMMON,
    "topology": _COMMON | {"epoch"},
    "stats": _COMMON,
    WATCH: _COMMON | {"prefix", "partitions", "cursor", "position", "wait_ms"},
    **dict.fromkeys(_ADMIN_OPS, _COMMON),
    "admin.repair": _COMMON | {"partition"},
    "admin.join": _COMMON
    | {"name", "client", "peer", "gossip", "dc", "rack", "weight", "voter", "cluster", "leader_dc", "keyspaces"}
    | {"features"},
    "admin.leave": _COMMON | {"name", "lost", "force", "preview"},
    "admin.keyspace": _COMMON | {"name", "mode", "r", "w", "availability", "conflicts", *gated_settings()},
    "admin.weigh": _COMMON | {"name", "weight", "preview"},
    **{op: _COMMON | names for op, names in fault_requests.FIELDS.items()},
}
_PLAIN: Mapping[str, frozenset[str]] = {
    "get": frozenset({"id", "op", "ks", "key"}),
    "mget": frozenset({"id", "op", "ks", "keys"}),
    "put": frozenset({"id", "op", "ks", "key", "value"}),
    "mput": frozenset({"id", "op", "ks", "keys", "values"}),
    "delete": frozenset({"id", "op", "ks", "key"}),
    "cas": frozenset({"id", "op", "ks", "key", "value", "rev"}),
    "incr": frozenset({"id", "op", "ks", "key", "by", "once"}),
    "scan": frozenset({"id", "op", "ks"}),
}
"""For each operation, the fields that set no options in any mode."""
_WITH_CONTEXT = {op: names | _FIELDS[op] & {"ctx", "ctxs"} for op, names in _PLAIN.items()}
_MODE_INDEPENDENT_FIELDS = frozenset(
    {"id", "op", "ks", "key", "value", "keys", "values", "prefix", "limit", "cursor", "with_values", "with_ttl"}
)
UNSERVED = frozenset({"update"})
KIND_OF = {
    "get": "get", "mget": "get", "put": "put", "mput": "put", "delete": "delete", "cas": "cas", "incr": "incr",
    "scan": "scan",
}  # fmt: skip


class ServedKeyspace(NamedTuple):
    """The facts needed to parse a keyspace's requests: its mode, version token name and supported operations."""

    mode: str
    token_name: str
    operations: Mapping[str, frozenset[str]]


def options_of(fields: dict[str, object], op: str, keyspace: ServedKeyspace) -> Options:
    """Return the options of a request.

    Raises:
        ClientError: A field is invalid, or this keyspace does not support it.
    """
    served = keyspace.operations[KIND_OF[op]]
    if fields.keys() <= (_WITH_CONTEXT if "ctx" in served else _PLAIN)[op]:
        return DEFAULT_OPTIONS
    plain = True
    for name, value in fields.items():
        if name not in _MODE_INDEPENDENT_FIELDS:
            option = "ctx" if name == "ctxs" else name
            plain = plain and option == "ctx"
            # A false flag or a null token is equivalent to an omitted field.
            asks = value is not None and value is not False
            if asks and name != "deadline_ms" and name in _FIELDS[op] and option not in served:
                raise Unsupported(f"{op} has no {name} in keyspaces of mode {keyspace.mode}; omit the field")
    if not fields.keys() <= _FIELDS[op]:
        check_names(fields, op)
    if plain and "with_ttl" not in fields:
        return DEFAULT_OPTIONS
    level = None if fields.get("cl") is None else request_fields.text(fields, "cl")
    return Options(
        r=request_fields.uint(fields, "r", 1, 255),
        w=request_fields.uint(fields, "w", 1, 255),
        pr=request_fields.uint(fields, "pr", 1, 255),
        pw=request_fields.uint(fields, "pw", 1, 255),
        cl=level,
        ttl_ms=request_fields.uint(fields, "ttl_ms", 1, MAX_TTL_MS),
        deadline_ms=request_fields.uint(fields, "deadline_ms", 1, MAX_DEADLINE_MS) or DEFAULT_OPTIONS.deadline_ms,
        receipt=request_fields.flag(fields, "receipt"),
        explain=request_fields.flag(fields, "explain"),
        stale=request_fields.flag(fields, "stale"),
        with_ttl=request_fields.flag(fields, "with_ttl"),
    )


def check_names(fields: Mapping[str, object], op: str) -> None:
    """Reject any field that the operation does not accept."""
    for name in sorted(fields):
        if name not in _FIELDS[op]:
            raise BadRequest(f"{op} has no field {request_fields.clipped(name)}")
