"""The operation that lists keys by prefix, one page per request."""

from starlette.responses import JSONResponse, Response

from kvbus.client.replies import ScanEntry
from kvbus.gateway.http.keys import JSON, KEYSPACE, MAX_KEY_BYTES, READ_OPTIONS, checked_keyspace
from kvbus.gateway.http.operation import FLAG, Call, Operation, Parameter, Reply, byte_string, integer, matching
from kvbus.gateway.http.responses import json_content
from kvbus.system.byte_text import bytes_for_json

PREFIX = Parameter("prefix", "query", byte_string(0, MAX_KEY_BYTES), "The prefix of the keys. The default is all keys.")
_BOUND = byte_string(0, MAX_KEY_BYTES + 1)
_CURSOR = matching("(?:[0-9a-f]{2})*", "the cursor of the previous page", bytes.fromhex)
LIMIT = Parameter("limit", "query", integer(1, 1000), "The maximum number of keys in the page. The default is 1000.")
CURSOR = Parameter("cursor", "query", _CURSOR, "The cursor of the previous page. Repeat the other parameters.")
_RANGE = (
    Parameter("start", "query", _BOUND, "The lowest key (ordered scans only)."),
    Parameter("end", "query", _BOUND, "The exclusive upper bound of the keys (ordered scans only)."),
    Parameter("reverse", "query", FLAG, "Whether to list in descending order (ordered scans only)."),
)


async def _list(call: Call) -> Response:
    arguments = call.arguments
    await checked_keyspace(call)
    with_values = arguments.get("with_values", False)
    page = await call.user.client.scan_page(
        arguments.get("prefix", b""),
        cursor=arguments.get("cursor") or None,
        page_keys=arguments.get("limit"),
        with_values=with_values,
        with_ttl=with_values,
        **call.options(*_RANGE, *READ_OPTIONS),
    )
    entries = [_entry(each) if with_values else {"key": bytes_for_json(each.key)} for each in page.entries]
    cursor = None if page.cursor is None else page.cursor.hex()
    return JSONResponse({"entries": entries, "cursor": cursor, "degraded": page.degraded})


def _entry(entry: ScanEntry) -> dict[str, object]:
    return {"key": bytes_for_json(entry.key), **json_content(entry), "ttls_ms": entry.ttls_ms}


LIST = Operation(
    "list",
    "GET",
    "/v1/kv/{keyspace}",
    _list,
    "List keys by prefix",
    (
        KEYSPACE,
        PREFIX,
        LIMIT,
        CURSOR,
        Parameter("with_values", "query", FLAG, "Whether to include the values and their TTLs."),
        *_RANGE,
        *READ_OPTIONS,
    ),
    (Reply(200, "One page. Only a null cursor marks the end, because a page may be empty.", [JSON], "Page"),),
)
