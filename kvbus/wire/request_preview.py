"""Finds what the request queue needs to know about a request, without validating the request.

Most of a flood is refused, so decoding its requests would leave no time to serve the others. A single-key request with
the usual order of fields is therefore only matched against a pattern.
"""

import re
from collections.abc import Container
from typing import cast

from kvbus.core.keyspace import DEFAULT_KEYSPACE
from kvbus.core.operations import DIRECT_GET, KIND_OF, OPERATIONS, WATCH, WRITES
from kvbus.core.request import DEFAULT_DEADLINE_MS, MAX_DEADLINE_MS
from kvbus.core.transaction import TXN
from kvbus.errors import ClientError, TooLarge
from kvbus.wire import request_fields
from kvbus.wire.cbor import LARGE_BYTES, CborError, decode_large_map, decode_map

Preview = tuple[str, bool, int | None, int, bytes | None]
"""A request's keyspace, whether it writes, its number of keys, its deadline and its encoded id.

The keyspace is empty if the request is about the node or names no existing keyspace. A scan has no number of keys. The
id is given only for a request that was not decoded.
"""

_WRITING_OPS = frozenset(op for op, kind in KIND_OF.items() if kind in WRITES) | {"admin.switch_load"}
_SINGLE_KEY_HEAD = re.compile(
    rb"[\xa3-\xb7]\x62id([\x00-\x17]|\x18.|\x19..|\x1a....|\x48.{8}|\x50.{16})"
    rb"\x62op(?:\x63get|(\x63put|\x66delete|\x64incr))(?:\x62ks([\x61-\x77][\w.-]+?))?\x63key",
    re.DOTALL,
).match
_TEXT_HEAD = 0x60
_DEADLINE_FIELD, _DEADLINE_AT_END = b"deadline_ms", b"\x6bdeadline_ms\x19"


def preview(body: bytes, keyspaces: Container[str]) -> Preview:
    """Return the preview of a request body, which may be malformed."""
    if head := _SINGLE_KEY_HEAD(body):
        encoded_id, write, encoded_name = head.groups()
        if encoded_name is None:
            name, is_certain = DEFAULT_KEYSPACE, b"ks" not in body
        else:
            name, is_certain = encoded_name[1:].decode(), encoded_name[0] - _TEXT_HEAD == len(encoded_name) - 1
        if is_certain and name in keyspaces:
            if body[-15:-2] == _DEADLINE_AT_END:
                return name, write is not None, 1, body[-2] << 8 | body[-1], encoded_id
            if _DEADLINE_FIELD not in body:
                return name, write is not None, 1, DEFAULT_DEADLINE_MS, encoded_id
    try:
        fields = decode_large_map(body, is_needed_again=True) if len(body) > LARGE_BYTES else decode_map(body)
        return _preview_of(fields, keyspaces)
    except CborError, ClientError:
        return "", False, 1, MAX_DEADLINE_MS, None


def _preview_of(fields: dict[str, object], keyspaces: Container[str]) -> Preview:
    op, name = request_fields.text(fields, "op"), request_fields.text(fields, "ks", DEFAULT_KEYSPACE)
    deadline_ms = request_fields.uint(fields, "deadline_ms", 1, MAX_DEADLINE_MS) or DEFAULT_DEADLINE_MS
    if op == WATCH:
        # The deadline of a watch includes its wait for a change, and would set the pace of the queue's checks.
        deadline_ms = min(deadline_ms, DEFAULT_DEADLINE_MS)
    is_write = op in _WRITING_OPS and (op != TXN or any(map(fields.get, OPERATIONS[TXN].write_fields)))
    if name not in keyspaces or not (op in KIND_OF or op in (WATCH, DIRECT_GET)):
        return "", is_write, 1, deadline_ms, None
    if type(keys := fields.get("keys")) is list:
        return name, is_write, len(cast("list[object]", keys)) or 1, deadline_ms, None
    return name, is_write, None if op == "scan" else 1, deadline_ms, None


def keys_in(body: bytes) -> list[bytes]:
    try:
        fields = decode_large_map(body) if len(body) > LARGE_BYTES else decode_map(body)
    except CborError, TooLarge:
        return []
    items = [fields.get("key")]
    for name in ("keys", "expect", "put", "delete", "get"):
        if type(listed := fields.get(name)) is list:
            items += cast("list[object]", listed)
    # The conditions and the puts of a transaction are arrays that begin with the key.
    for array in [cast("list[object]", item) for item in items if type(item) is list]:
        items += array[:1]
    return [key for key in items if type(key) is bytes]
