"""Reads the field ``index`` of a scan. Source: PROTOCOL.md, "Indexes"."""

from collections.abc import Mapping
from typing import cast

from kvbus.core.indexes.definition import MAX_FIELDS
from kvbus.core.indexes.query import COLLECTION_KEYS, IndexQuery
from kvbus.errors import BadRequest
from kvbus.wire import request_fields

_NAMES = ("id", "equal", "start", "end", "count", "misfits")
_ID_CHARACTERS = 16


def read_index_query(scan: Mapping[str, object]) -> IndexQuery | None:
    """Return the query in the fields of a scan, or None if the scan uses no index.

    Raises:
        BadRequest: The field is invalid.
    """
    only_collection_keys = request_fields.flag(scan, COLLECTION_KEYS)
    if (raw := scan.get("index")) is None:
        if only_collection_keys:
            raise BadRequest(f"{COLLECTION_KEYS} belongs to the query of an index; add the field index, or omit it")
        return None
    fields = cast("dict[str, object]", raw)
    if type(raw) is not dict or not all(name in _NAMES for name in fields):
        raise BadRequest(f"index must be a map with no other fields than {', '.join(_NAMES)}")
    if scan.get("start") is not None or scan.get("end") is not None:
        raise BadRequest("a query of an index has no bounds on keys; put start and end into the map index")
    if len(index_id := request_fields.text(fields, "id")) != _ID_CHARACTERS:
        raise BadRequest(f"the id of an index has {_ID_CHARACTERS} hexadecimal digits; see kvbus index list")
    equal = cast("list[object]", given := fields.get("equal", []))
    if type(given) is not list or len(equal) > MAX_FIELDS:
        raise BadRequest(f"equal must be an array of at most {MAX_FIELDS} values")
    start, end = (None if bound is None else _json(bound) for bound in (fields.get("start"), fields.get("end")))
    is_count, only_misfits = (request_fields.flag(fields, name) for name in ("count", "misfits"))
    return IndexQuery(index_id, (*map(_json, equal),), start, end, is_count, only_misfits, only_collection_keys)


def _json(value: object) -> bytes:
    if type(value) is not bytes:
        raise BadRequest('each value in a query must be bytes that contain JSON, such as "open" with its quotes')
    return value
