"""The wire form of collections and edits, and its validation. Source: PROTOCOL.md, "Typed keyspaces"."""

from collections.abc import Iterator, Mapping
from typing import Any, cast

from kvbus.core.typed.values import TypedValue
from kvbus.core.typed.writes import Edit
from kvbus.errors import BadRequest, TooLarge
from kvbus.wire.cbor import DeferredArray

type WireValue = bytes | dict[str, object]
"""A plain value or a collection."""

_PARTS = {"value", "members", "fields"}
_MAX_MEMBERS, _MAX_FIELDS, _MAX_EDITED = 470_000, 300_000, 110_000
"""No put or update has room for more, whatever the keyspace's limit is."""


def to_wire(typed: TypedValue) -> WireValue:
    """Return a plain value as bytes, and any other value as a collection."""
    if typed.value is not None and not typed.members and not typed.fields:
        return typed.value
    parts = {"value": typed.value, "members": sorted(typed.members), "fields": sorted(typed.fields.items())}
    return {name: part for name, part in parts.items() if part not in (None, [])}


def from_collection(raw: Mapping[object, object]) -> TypedValue:
    """Parse a collection.

    Raises:
        BadRequest: The collection is malformed or empty.
    """
    value, fields = raw.get("value"), _pairs(raw.get("fields"), _MAX_FIELDS)
    if not raw.keys() <= _PARTS or not (value is None or type(value) is bytes) or None in fields.values():
        raise BadRequest("a collection has only value (bytes), members and fields, and no field may be null")
    members = frozenset(_names(raw.get("members"), "members", _MAX_MEMBERS))
    typed = TypedValue(value, members, cast("dict[bytes, bytes]", fields))
    if not typed:
        raise BadRequest("a collection must not be empty; to remove the key, delete it")
    return typed


def without_deferred(raw: object) -> tuple[object, int]:
    """Return a value with one item in place of each deferred array, and an upper bound on those arrays' stored size."""
    if type(raw) is not dict:
        return raw, 0
    parts, size = dict(cast("dict[str, object]", raw)), 0
    for name, part in parts.items():
        if type(part) is DeferredArray:
            parts[name], strings_per_item = ([[b"", b""]], 2) if name == "fields" else ([b""], 1)
            # A stored string has a length of four bytes, and an encoded one has a head of at least one.
            size += part.cuts[-1] - part.cuts[0] + 3 * strings_per_item * part.length
    return parts, size


def read_edit(request: Mapping[str, object]) -> Edit:
    """Parse the arguments of an ``update``.

    Raises:
        BadRequest: The arguments are malformed, empty or contradictory.
    """
    added = dict.fromkeys(_names(request.get("add"), "add", _MAX_EDITED), b"")
    removed = dict.fromkeys(_names(request.get("remove"), "remove", _MAX_EDITED))
    members: dict[bytes, bytes | None] = {**added, **removed}
    fields = _pairs(request.get("fields"), _MAX_EDITED)
    if bool(members) == bool(fields):
        raise BadRequest("update needs either members in add or remove, or fields, but not both")
    if len(members) < len(added) + len(removed):
        raise BadRequest("a member appears in both add and remove; name it once")
    return Edit(bool(fields), fields or members)


def _names(raw: object, name: str, max_items: int) -> list[bytes]:
    if raw is None:
        return []
    if type(raw) is DeferredArray:
        return list(_distinct(map(dict.fromkeys, raw.slices()), max_items))
    if type(raw) is not list or not {*map(type, cast("list[object]", raw))} <= {bytes}:
        raise BadRequest(f"{name} must be an array of byte strings")
    return cast("list[bytes]", raw)


def _pairs(raw: object, max_items: int) -> dict[bytes, bytes | None]:
    if type(raw) is DeferredArray:
        return _distinct(raw.slices(), max_items)
    pairs: dict[bytes, bytes | None] = {}
    for item in () if raw is None else cast("list[object]", raw) if type(raw) is list else [None]:
        match item:
            case [bytes() as name, bytes() | None as value]:
                pairs[name] = value
            case _:
                raise BadRequest("fields must be an array of [name, value], with byte strings")
    return pairs


def _distinct(slices: Iterator[Any], max_items: int) -> dict[bytes, bytes | None]:
    items: dict[bytes, bytes | None] = {}
    for each in slices:
        items.update(each)
        if len(items) > max_items:
            raise TooLarge(f"this write has more than {max_items} members or fields for one key; send fewer")
    return items
