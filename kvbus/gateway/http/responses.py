"""The forms that all HTTP responses share: errors, values in JSON, and the headers that protect browsers."""

from collections.abc import Mapping

from starlette.responses import JSONResponse

from kvbus.client.api.watch import Change, CollectionChange
from kvbus.client.replies import CollectionEntry, CollectionGet, GetReply, ScanEntry
from kvbus.errors import ClientError
from kvbus.system.byte_text import bytes_for_json

SAFETY_HEADERS: Mapping[str, str] = {
    "cache-control": "no-store",
    "content-security-policy": "default-src 'none'; frame-ancestors 'none'; sandbox",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
}
"""Every response has these headers, unless it sets one of them itself."""
_STATUS_OF_CODE = {
    "bad_request": 400,
    "unauthorized": 403,
    "unknown_keyspace": 404,
    "too_many_siblings": 409,
    "wrong_type": 409,
    "conflict": 412,
    "too_large": 413,
    "unknown_op": 422,
    "unsupported": 422,
    "corrupt": 502,
    "internal": 502,
    "timeout": 504,
    "quota_exceeded": 507,
}
_UNAVAILABLE = 503


class Refused(ClientError):
    """The gateway itself rejects a request, with an HTTP status and an error code of its own."""

    def __init__(self, status: int, code: str, message: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(message, details={"code": code})
        self.status = status
        self.headers = headers


def error_code(error: ClientError) -> str:
    """Return an error's code, even if it comes from a newer node and this version does not know it."""
    return str(error.details.get("code", error.code))


def error_body(error: ClientError) -> dict[str, object]:
    """Return an error in the JSON form that the command line also prints."""
    return {"error": {"code": error_code(error), "message": error.message, "definite": error.definite}}


def error_response(error: ClientError) -> JSONResponse:
    """Return the response for an error. The status 503 always means that nothing was written."""
    if isinstance(error, Refused):
        return JSONResponse(error_body(error), error.status, error.headers)
    status = _STATUS_OF_CODE.get(error_code(error), _UNAVAILABLE if error.definite else _STATUS_OF_CODE["timeout"])
    return JSONResponse(error_body(error), status, {"retry-after": "1"} if status == _UNAVAILABLE else None)


def json_content(read: GetReply | ScanEntry | Change) -> dict[str, object]:
    """Return a key's ``values``, and the ``members`` of a set or the ``fields`` of a map if it has any."""
    content: dict[str, object] = {"values": [*map(bytes_for_json, read.values)]}
    if isinstance(read, CollectionGet | CollectionEntry | CollectionChange):
        members, fields = sorted(read.collection.members), sorted(read.collection.fields.items())
        # Fields are pairs, because a name may not be text.
        parts = {
            "members": [*map(bytes_for_json, members)],
            "fields": [[*map(bytes_for_json, pair)] for pair in fields],
        }
        content |= {name: items for name, items in parts.items() if items}
    return content
