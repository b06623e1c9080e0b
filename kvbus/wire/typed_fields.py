"""The wire form of collections and edits, and its validation. Source: PROTOCOL.md, "Typed keyspaces"."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, TypeAlias, cast

from kvbus.core.typed.values import TypedValue
from kvbus.core.typed.writes import Edit
from kvbus.errors import BadRequest, TooLarge
from kvbus.wire.cbor import DeferredArray

WireValue: TypeAlias = bytes | dict[str, object]
"""A plain value or a collection."""

_PARTS = {"value", "members", "fields"}
_MAX_MEMBERS, _MAX_FIELDS = 470_000, 300_000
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
    value, fields = raw.get("value"), _pairs(raw.get("fields"))
    if not raw.keys() <= _PARTS or not (value is None or type(value) is bytes) or None in fields.values():
        raise BadRequest("a collection has only value (bytes), members and fields, and no field may be null")
    typed = TypedValue(value, frozenset(_names(raw.get("members"), "members")), cast("dict[bytes, bytes]", fields))
    if not typed:
        raise BadRequest("a collection must not be empty; to remove the key, delete it")
    return typed


def deferred_bytes(raw: object) -> int:
    """Estimate the stored size of a value's deferred arrays, in which each string has a length of four bytes."""
    strings_per_item = {"members": 1, "fields": 2}
    return sum(part.content_bytes + 3 * part.length * strings_per_item.get(name, 0) for name, part in _deferred(raw))


def without_deferred(raw: object) -> object:
    """Return a value in which at most one item stands for each deferred array."""
    samples = {name: [[b"", b""] if name == "fields" else b""][: part.length] for name, part in _deferred(raw)}
    return cast("dict[str, object]", raw) | samples if samples else raw


def _deferred(raw: object) -> list[tuple[str, DeferredArray]]:
    parts = cast("dict[str, object]", raw) if type(raw) is dict else {}
    return [(name, part) for name, part in parts.items() if type(part) is DeferredArray]


def read_edit(request: Mapping[str, object]) -> Edit:
    """Parse the arguments of an ``update``.

    Raises:
        BadRequest: The arguments are malformed, empty or contradictory.
    """
    added = dict.fromkeys(_names(request.get("add"), "add"), b"")
    removed = dict.fromkeys(_names(request.get("remove"), "remove"))
    members: dict[bytes, bytes | None] = {**added, **removed}
    fields = _pairs(request.get("fields"))
    if bool(members) == bool(fields):
        raise BadRequest("update needs either members in add or remove, or fields, but not both")
    if len(members) < len(added) + len(removed):
        raise BadRequest("a member appears in both add and remove; name it once")
    return Edit(bool(fields), fields or members)


def _names(raw: object, name: str) -> list[bytes]:
    if raw is None:
        return []
    if type(raw) is DeferredArray:
        return list(_distinct(map(dict.fromkeys, raw.slices()), _MAX_MEMBERS))
    if type(raw) is not list or not {*map(type, cast("list[object]", raw))} <= {bytes}:
        raise BadRequest(f"{name} must be an array of byte strings")
    return cast("list[bytes]", raw)


def _pairs(raw: object) -> dict[bytes, bytes | None]:
    if type(raw) is DeferredArray:
        return _distinct(raw.slices(), _MAX_FIELDS)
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
            raise TooLarge(f"a set or a map may not have more than {max_items} items; send fewer members or fields")
    return items
