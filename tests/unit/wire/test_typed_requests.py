"""Malformed requests to typed keyspaces are rejected before they reach a mode."""

import pytest

from kvbus.core.request import ClientOrigin
from kvbus.core.tick import Tick
from kvbus.plugins import mode_plugin
from kvbus.ports.mode import Limits
from kvbus.wire.cbor import dumps
from kvbus.wire.client_requests import RequestParser, ServedKeyspace

SERVED = {"default": ServedKeyspace("cp", "rev", mode_plugin("cp").typed_operations, typed=True)}


@pytest.mark.parametrize(
    ("op", "fields", "code"),
    [
        ("update", {}, "bad_request"),
        ("update", {"add": b"a"}, "bad_request"),
        ("update", {"add": ["text"]}, "bad_request"),
        ("update", {"add": [b"a"], "remove": [b"a"]}, "bad_request"),
        ("update", {"add": [b"a"], "fields": [[b"f", b"1"]]}, "bad_request"),
        ("update", {"fields": {b"f": b"1"}}, "bad_request"),
        ("update", {"fields": [[b"f"]]}, "bad_request"),
        ("update", {"fields": [b"ab"]}, "bad_request"),
        ("update", {"fields": [[b"f", 1]]}, "bad_request"),
        ("update", {"add": [b"a"], "w": 2}, "unsupported"),
        ("put", {"value": {}}, "bad_request"),
        ("put", {"value": {"set": [b"a"]}}, "bad_request"),
        ("put", {"value": {"value": 1}}, "bad_request"),
        ("put", {"value": {"fields": [[b"f", None]]}}, "bad_request"),
        ("put", {"value": {"value": bytes(10_241), "members": [b"a"]}}, "too_large"),
        ("put", {"value": {"members": [bytes(1 << 16)]}}, "too_large"),
        ("get", {"any_type": 1}, "bad_request"),
        ("members", {"with_ttl": True}, "bad_request"),
    ],
)
def test_malformed_request_is_rejected(op, fields, code):
    request_parser, tick = RequestParser(SERVED, Limits()), Tick(0, 0)
    request_parser.add(ClientOrigin(b"client", False), dumps({"id": 1, "op": op, "key": b"k", **fields}))
    assert [call.error.code for call in request_parser.drain_into(tick)] == [code]
    assert not tick.requests
