"""Finds out which part of a request a node has rejected, so that the caller can fall back to an older request.

Nodes up to version 0.2.0 name that part only in the error's message. No other module parses their messages. Clients up
to that version parse the same phrases, so nodes must keep sending them.
"""

from __future__ import annotations

import re

from kvbus.errors import BadRequest, ClientError, Unsupported

_UNKNOWN_FIELD = re.compile(r"has no field '(\w+)'")
_UNSUPPORTED_FIELD = re.compile(r"has no (\w+) in |\b(expires_at_ms|keep_ttl) is not supported by ")


def rejected_field(error: ClientError) -> str | None:
    """Return the request field that the node does not know or cannot serve, or None if there is another cause."""
    if not isinstance(error, BadRequest | Unsupported):
        return None
    if isinstance(field := error.details.get("field"), str):
        return field
    match = (_UNKNOWN_FIELD if isinstance(error, BadRequest) else _UNSUPPORTED_FIELD).search(error.message)
    return None if match is None else match[1] or match[2]


def predates_joins(error: ClientError) -> bool:
    """Return whether the reply to ``admin.join`` comes from a release that does not have this operation."""
    return isinstance(error, Unsupported) and "admin.join" in error.message


def predates_name_lists(error: ClientError, name: str) -> bool:
    """Return whether a node has taken the comma-separated list in ``admin.leave`` for the name of one member."""
    return isinstance(error, BadRequest) and "," in name[:64] and f"no member is called {name[:64]!r}" in error.message
