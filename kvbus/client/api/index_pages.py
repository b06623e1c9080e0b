"""One request to a secondary index, and its reply. Source: PROTOCOL.md, "Indexes"."""

from collections.abc import Iterable
from typing import NamedTuple, cast

from kvbus.client.api.options import READ_OPTIONS, resolve_params, to_bytes
from kvbus.client.api.procedures import Caller, Procedure, reply_to
from kvbus.client.api.requests import CallerOptions, Text
from kvbus.client.api.scan import checked_limit
from kvbus.client.replies import Fields
from kvbus.core.indexes.query import COLLECTION_KEYS


class IndexPage(NamedTuple):
    """One page of a query, or one part of a count.

    Attributes:
        keys: The keys of the records, in the order of the index. A page may be empty although more records follow.
        values: The value of each record.
        revs: The revision of each record.
        counted: The number of records in this part of a count, or on this page.
        cursor: The position of the next page or part, or None after the last one.
        time_ms: The cluster time of the reply, in milliseconds since 1970.
    """

    keys: list[bytes]
    values: list[bytes]
    revs: list[int]
    counted: int
    cursor: bytes | None
    time_ms: int


def index_page(
    caller: Caller,
    index_id: str,
    prefix: Text,
    options: CallerOptions,
    *,
    equal: Iterable[Text],
    start: Text | None,
    end: Text | None,
    reverse: bool,
    limit: int | None,
    cursor: bytes | None,
    count: bool,
    misfits: bool,
    collection_keys: bool = False,
) -> Procedure[IndexPage]:
    params = resolve_params(caller.defaults, options, READ_OPTIONS, "index_page")
    index = {
        "id": index_id,
        "equal": [to_bytes(each, "equal") for each in equal],
        **{name: to_bytes(bound, name) for name, bound in (("start", start), ("end", end)) if bound is not None},
        "count": count,
        "misfits": misfits,
    }
    optional = {"reverse": reverse, "limit": checked_limit(limit), "cursor": cursor, COLLECTION_KEYS: collection_keys}
    given = [(name, value) for name, value in optional.items() if value not in (None, False)]
    fields = ("prefix", to_bytes(prefix, "prefix")), ("index", index), ("with_values", True), *given
    reply: Fields = yield from reply_to(caller.factory("scan", params.with_fields(fields), None, None, None))
    keys = cast("list[bytes]", reply["keys"])
    return IndexPage(
        keys,
        [value for (value,) in cast("list[list[bytes]]", reply["values"])],
        cast("list[int]", reply["revs"]),
        cast("int", reply.get("count", len(keys))),
        cast("bytes | None", reply["cursor"]),
        cast("int", reply["time_ms"]),
    )
