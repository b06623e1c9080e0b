"""The OpenAPI 3.1 description of the HTTP API, generated from the declarations of its operations."""

from collections.abc import Mapping, Sequence

from kvbus import __version__
from kvbus.gateway.http.keys import JSON, RAW
from kvbus.gateway.http.operation import Operation, Reply, Schema


def _named(schema: str) -> Schema:
    return {"$ref": f"#/components/schemas/{schema}"}


def _object(required: Mapping[str, Schema], **optional: Schema) -> Schema:
    return {"type": "object", "required": list(required), "properties": {**required, **optional}}


def _array(items: Schema) -> Schema:
    return {"type": "array", "items": items}


_STRING, _INTEGER, _BOOLEAN = {"type": "string"}, {"type": "integer"}, {"type": "boolean"}
_STRINGS = _array(_named("Bytes"))
_CONTENT = {
    "values": _STRINGS,
    "members": _STRINGS,
    "fields": _array({**_STRINGS, "minItems": 2, "maxItems": 2}),
    "ttls_ms": _array({"type": ["integer", "null"]}),
}
_SCHEMAS: Mapping[str, Schema] = {
    "Bytes": {
        "description": "A string if the bytes are valid UTF-8, and otherwise their Base64 encoding.",
        "oneOf": [_STRING, _object({"b64": _STRING})],
    },
    "Error": _object(
        {
            "error": _object(
                {
                    "code": _STRING,
                    "message": _STRING,
                    "definite": {**_BOOLEAN, "description": "False if a write may have been applied."},
                }
            )
        }
    ),
    "Number": _INTEGER,
    "Content": _object({"values": _STRINGS}, **_CONTENT),
    "Page": _object(
        {
            "entries": _array(_object({"key": _named("Bytes")}, **_CONTENT)),
            "cursor": {"type": ["string", "null"]},
            "degraded": _BOOLEAN,
        }
    ),
    "Status": _object(
        {
            "cluster": _STRING,
            "version": _STRING,
            "epoch": _INTEGER,
            "nodes": _array(_object(dict.fromkeys(("name", "dc", "rack", "status"), _STRING))),
            "keyspaces": {"type": "object", "additionalProperties": _object({"mode": _STRING})},
            "limits": {"type": "object", "additionalProperties": _INTEGER},
        }
    ),
}
_HEADERS = {
    "ETag": "The key's version, for conditional reads, and for conditional writes to a CP keyspace.",
    "Kvbus-Context": "The causal context, for a write that replaces the versions in this response (AP).",
    "Kvbus-Degraded": "true if fewer replicas responded than the keyspace asks for.",
    "Kvbus-TTL-Ms": "The remaining TTL in milliseconds, if the value has one.",
}
_ERRORS = {
    400: "A parameter or the stored value does not suit the operation.",
    401: "The password is missing or wrong.",
    403: "The user's role, the host name or the origin is not allowed.",
    404: "The keyspace does not exist.",
    409: "The key has too many siblings, or holds another type.",
    413: "The value exceeds the keyspace's limit.",
    422: "The keyspace does not support the operation or an option.",
    431: "The request line and the headers are too long.",
    502: "A node has failed, or the stored data is corrupt.",
    503: "The cluster cannot serve the request at present. Nothing was written.",
    504: "The request timed out. A write may still be applied.",
}


def describe(operations: Sequence[Operation], *, needs_password: bool) -> dict[str, object]:
    paths: dict[str, dict[str, object]] = {}
    for operation in operations:
        paths.setdefault(operation.path, {})[operation.method.lower()] = _operation(operation)
    return {
        "openapi": "3.1.0",
        "info": {"title": "kvbus gateway", "version": __version__},
        "paths": paths,
        "security": [{"password": []}] if needs_password else [],
        "components": {"schemas": _SCHEMAS, "securitySchemes": {"password": {"type": "http", "scheme": "bearer"}}},
    }


def _operation(operation: Operation) -> dict[str, object]:
    replies = [*(Reply(status, text, [JSON], "Error") for status, text in _ERRORS.items()), *operation.replies]
    described: dict[str, object] = {
        "operationId": operation.name,
        "summary": operation.summary,
        "parameters": [
            {"name": name, "in": location, "required": is_required, "description": description, "schema": kind.schema}
            for name, location, kind, description, is_required in operation.parameters
        ],
        "responses": {str(reply.status): _response(reply) for reply in sorted(replies, key=lambda each: each.status)},
    }
    if operation.has_body:
        content = {RAW: {"schema": {"type": "string", "format": "binary"}}}
        described["requestBody"] = {"description": "The value, which is stored unchanged.", "content": content}
    return described


def _response(reply: Reply) -> dict[str, object]:
    described: dict[str, object] = {"description": reply.description}
    if reply.media_types:
        described["content"] = {
            each: {"schema": _named(reply.schema)} if each == JSON else {} for each in reply.media_types
        }
    if reply.headers:
        described["headers"] = {name: {"description": _HEADERS[name], "schema": _STRING} for name in reply.headers}
    return described
