"""Encodes and parses the usual messages of a direct get without the CBOR library.

A lone request finds the CPU's caches cold, so its cost follows the amount of code that it touches. Each call of the
library then costs about a tenth of a node's time for a direct get. The results here equal the library's, and a parser
leaves any other body to it.

Source: PROTOCOL.md, "Direct gets"; RFC 8949, section 3.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, cast

from kvbus.core.operations import DIRECT_GET
from kvbus.core.request import MAX_DEADLINE_MS
from kvbus.errors import BadRequest
from kvbus.wire.cbor import BYTES, NUMBER, CborError, decode_map, dumps, head
from kvbus.wire.plain_patterns import ANY_NUMBER, BYTES_HEAD, KEY, SHORT_NUMBER, SHORT_TEXT
from kvbus.wire.plain_replies import last_token
from kvbus.wire.plain_requests import fields_before_key

_MAP_OF_FOUR, _MAP_OF_SIX, _MAP_OF_EIGHT = 0xA4, 0xA6, 0xA8
_MAX_QUORUM, _MAX_NODE_INDEX = 255, 65_535
_INVALID_QUORUM = f"nodes must be an array of 1 to {_MAX_QUORUM} different positions in the topology's nodes"
_MAX_PREVIOUS_US = MAX_DEADLINE_MS * 1000
_EPOCH_AND_NODES = rb"\x65epoch(?:[\x00-\x17]|\x18.|\x19..|\x1a....)\x65nodes[\x81-\x97](?:[\x00-\x17]|\x18.){1,23}"
_match_request = re.compile(
    rb".\x62id%b\x62op\x6adirect_get\x62ks(%b)\x63key%b(%b)"
    rb"(\x68any_type\xf5)?(\x68with_ttl\xf5)?(?:\x6bprevious_us%b)?\Z"
    % (SHORT_NUMBER, SHORT_TEXT, KEY, _EPOCH_AND_NODES, SHORT_NUMBER),
    re.DOTALL,
).match
_match_reply = re.compile(
    rb".\x62id%b\x62ok\xf5\x64node%b\x65stamp(?:\x50(.{16})|%b)"
    rb"(?:\Z|(?:\x67ttls_ms\x81%b\x6dexpires_at_ms\x1b(.{8}))?(\x66values)(?:\x80|\x81%b))"
    % (SHORT_NUMBER, SHORT_NUMBER, SHORT_NUMBER, ANY_NUMBER, BYTES_HEAD),
    re.DOTALL,
).match
_number = int.from_bytes

Route = tuple[str, int, int, int, bool, bool]
"""The keyspace, the epoch, the node that returns the value, the quorum as a bit mask, ``with_ttl`` and ``any_type``."""
_Options = tuple[tuple[str, object], ...]


def encode_direct_get(
    number: int,
    keyspace: str,
    key: bytes,
    epoch: int,
    nodes: tuple[int, ...],
    previous_us: int | None,
    counted: bool,
    options: _Options,
) -> bytes:
    before_key, after_key = fields_before_key(DIRECT_GET, keyspace, len(key)), _fields_after_key(epoch, nodes, options)
    first_byte = _MAP_OF_SIX + len(options)
    if previous_us is not None:
        first_byte, after_key = first_byte + 1, b"%b\x6bprevious_us%b" % (after_key, head(NUMBER, previous_us))
    if counted:
        first_byte, after_key = first_byte + 1, after_key + b"\x67counted\xf5"
    return b"%c\x62id%b%b%b%b" % (first_byte, head(NUMBER, number), before_key, key, after_key)


@lru_cache(maxsize=1024)
def _fields_after_key(epoch: int, nodes: tuple[int, ...], options: _Options) -> bytes:
    return dumps({"epoch": epoch, "nodes": nodes, **dict(options)})[1:]


def plain_direct_get(body: bytes) -> tuple[int, bytes, Route, int | None] | None:
    """Return the id, the key, the route and ``previous_us`` of a valid request, or None if the decoder is needed."""
    match = _match_request(body)
    if match is None:
        return None
    small_id, large_id, keyspace, short_key, long_key, nodes, any_type, with_ttl, small_us, large_us = match.groups()
    previous_us = _number(small_us or large_us) if small_us or large_us else None
    if (previous_us or 0) > _MAX_PREVIOUS_US:
        return None
    route = _route(body[0] - (previous_us is not None), keyspace, nodes, with_ttl, any_type)
    return route and (_number(small_id or large_id), (short_key or long_key)[1:], route, previous_us)


@lru_cache(maxsize=1024)
def _route(
    first_byte: int, keyspace: bytes, epoch_and_nodes: bytes, with_ttl: bytes | None, any_type: bytes | None
) -> Route | None:
    flags = bool(with_ttl), bool(any_type)
    if first_byte != _MAP_OF_SIX + sum(flags):
        return None
    try:
        fields: dict[str, Any] = decode_map(b"\xa3\x62ks%b%b" % (keyspace, epoch_and_nodes))
        return fields["ks"], fields["epoch"], *read_quorum(fields["nodes"]), *flags
    except CborError, BadRequest:
        return None


def read_quorum(raw: object) -> tuple[int, int]:
    """Return the first of a direct get's ``nodes``, and all of them as a bit mask."""
    nodes = cast("list[int]", raw) if type(raw) is list else []
    if {*map(type, nodes)} != {int}:
        raise BadRequest(_INVALID_QUORUM)
    return _quorum(*nodes)


@lru_cache(maxsize=1024)
def _quorum(*nodes: int) -> tuple[int, int]:
    mask = sum(1 << node for node in set(nodes[:_MAX_QUORUM]) if 0 <= node <= _MAX_NODE_INDEX)
    if mask.bit_count() < len(nodes):
        raise BadRequest(_INVALID_QUORUM)
    return nodes[0], mask


def encode_direct_reply(number: int, fields: Mapping[str, Any]) -> bytes | None:
    """Return a reply with a stamp and at most one value, or None if ``fields`` needs the encoder."""
    if "stamp" not in fields or "busy" in fields or "any_type" in fields:
        return None
    stamp = fields["stamp"]
    start = b"\x62id%b\x62ok\xf5\x64node%b\x65stamp%b" % (
        head(NUMBER, number),
        head(NUMBER, fields["node"]),
        head(NUMBER, stamp) if type(stamp) is int else head(BYTES, len(stamp)) + stamp,
    )
    if (values := fields.get("values")) is None:
        return b"\xa4" + start
    if "rev" in fields:
        token = b"\x63rev" + head(NUMBER, fields["rev"])
    else:
        token = b"\x63ctx%b%b" % (head(BYTES, len(fields["ctx"])), fields["ctx"])
    if len(values) == 1:
        first_byte = _MAP_OF_SIX
        if "ttls_ms" in fields:
            ttl, expiry = head(NUMBER, fields["ttls_ms"][0]), head(NUMBER, fields["expires_at_ms"])
            first_byte, start = _MAP_OF_EIGHT, b"%b\x67ttls_ms\x81%b\x6dexpires_at_ms%b" % (start, ttl, expiry)
        return b"%c%b\x66values\x81%b%b%b" % (first_byte, start, head(BYTES, len(values[0])), values[0], token)
    return None if values else b"\xa6%b\x66values\x80%b" % (start, token)


def plain_direct_reply(body: bytes) -> dict[str, object] | None:
    """Return the fields of a reply with a stamp and at most one value, or None if the decoder is needed."""
    match = _match_reply(body)
    if match is None:
        return None
    (
        small_id, large_id, small_node, large_node, digest, small_term, large_term,
        small_ttl, large_ttl, expiry, has_values, small_size, large_size,
    ) = match.groups()  # fmt: skip
    reply: dict[str, object] = {
        "id": _number(small_id or large_id),
        "ok": True,
        "node": _number(small_node or large_node),
        "stamp": digest or _number(small_term or large_term),
    }
    if not has_values:
        return reply if body[0] == _MAP_OF_FOUR else None
    start = end = match.end()
    if small_size or large_size:
        end += _number(large_size) if large_size else small_size[0] & 0x1F
        reply["values"] = [body[start:end]]
    else:
        reply["values"] = []
    if expiry:
        reply["ttls_ms"], reply["expires_at_ms"] = [_number(small_ttl or large_ttl)], _number(expiry)
    if body[0] != (_MAP_OF_EIGHT if expiry else _MAP_OF_SIX) or (token := last_token(body, end)) is None:
        return None
    reply["rev" if type(token) is int else "ctx"] = token
    return reply
