"""Records from JSON documents, such as a MongoDB export, in which one field holds the key.

Many databases wrap the documents in one object, as in CouchDB's ``{"total_rows": 2, "rows": [{…}, {…}]}``. Such an
object looks like a map of a few keys.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import cast

from kvbus.errors import ConfigError
from kvbus.transfer.records import BadRecord, Number, Record, key_of, normalise_name, version_of

_ID_WRAPPERS = ("$oid", "$uuid", "$numberInt", "$numberLong", "S", "N")
"""The wrappers of identifiers in MongoDB's Extended JSON and in DynamoDB's JSON."""
_SHOWN_FIELDS = 10
_MAX_WRAPPER_MEMBERS = 20
_COUNT = re.compile(r"_?count|total(_?(count|rows|results|size))?", re.IGNORECASE)
_MAX_DEPTH = 2
"""How far below the item of a list its document may be, as in DynamoDB's ``PutRequest.Item``."""

_Object = Mapping[str, object]
_Path = tuple[str, ...]


def record_of_document(decoded: object, key_field: str, value_field: str | None) -> Record:
    """Return the record of a document. Without ``value_field``, the value is the whole document.

    Raises:
        BadRecord: A field is missing, or the key is neither text nor a number.
    """
    if not isinstance(decoded, dict):
        raise BadRecord(f"write an object with the field {key_field!r}")
    document = cast("_Object", decoded)
    key = _field(document, key_field, "--key")
    if isinstance(key, dict) and len(wrapper := cast("_Object", key)) == 1:
        key = next((wrapper[name] for name in _ID_WRAPPERS if name in wrapper), None)
    # The decoder returns a number as its text.
    if not isinstance(key, str):
        raise BadRecord(f"the field {key_field!r} must be text or a number; select another field with --key")
    value = document if value_field is None else _field(document, value_field, "--value")
    return Record(key_of(str(key)), (version_of(value),))


def refuse_wrapper(decoded: object) -> None:
    """Raise ``ConfigError`` if an object wraps a list of documents, and is therefore no map of keys."""
    for place in _document_lists(decoded):
        raise ConfigError(
            f"the object wraps a list of documents in {place!r}; to load them, name the field of their keys with "
            "--key; to store the object's own members as keys, load the output of: jq -c 'to_entries[]' FILE"
        )


def wrapped_documents(decoded: object, key_field: str) -> tuple[str, Sequence[object]] | None:
    """Return the place and the documents of the list in a wrapper, or None if the object is itself a document.

    Raises:
        ConfigError: No documents have the field, or those in several places have it.
    """
    if _has_field(decoded, key_field) or not (lists := _document_lists(decoded)):
        return None
    if not any(lists.values()):
        return next(iter(lists)), ()
    places = {
        ".".join((place, *path)): (items, path)
        for place, items in lists.items()
        for path in _document_paths(items, key_field)
    }
    if len(places) > 1:
        raise ConfigError(
            f"the documents in several places have the field {key_field!r}: {_shown(places)}; "
            "extract those that you need, for example with jq, and load them"
        )
    for place, (items, path) in places.items():
        # An item without a document stays as it is, and is reported for its missing field.
        return place, [dict(_objects_at(item, len(path))).get(path, item) for item in items]
    place, items = max(lists.items(), key=lambda each: len(each[1]))
    raise ConfigError(
        f"the documents in {place!r} have no field {key_field!r}; use --key to select one of: {_shown(items[0])}"
    )


def _document_lists(decoded: object) -> dict[str, Sequence[_Object]]:
    """Return the lists of objects in a wrapper, by their places."""
    members = _members(decoded)
    if len(members) > _MAX_WRAPPER_MEMBERS:
        return {}
    # The values of a map resemble each other, as users who all have "orders" do. The parts of a wrapper do not.
    uses = Counter(name for member in members.values() for name in _members(member))
    nested = {
        ".".join((outer, name)): value
        for outer, member in members.items()
        for name, value in _members(member).items()
        if uses[name] == 1
    }
    # The reply to a query without results has an empty list beside a count of 0. CouchDB counts the whole view instead.
    may_be_empty = {"total_rows", "rows"} <= members.keys() or any(
        _COUNT.fullmatch(name) and isinstance(member, Number) and member == "0" for name, member in members.items()
    )
    return {
        place: cast("Sequence[_Object]", value)
        for place, value in {**members, **nested}.items()
        if _is_list_of_objects(value) and (value or (may_be_empty and place in members))
    }


def _is_list_of_objects(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) for item in cast("list[object]", value))


def _document_paths(items: Sequence[_Object], key_field: str) -> list[_Path]:
    """Return the shortest paths from a list's items to objects with the field, such as CouchDB's ``doc``."""
    for depth in range(_MAX_DEPTH + 1):
        paths = (path for item in items for path, each in _objects_at(item, depth) if _has_field(each, key_field))
        if distinct := list(dict.fromkeys(paths)):
            return distinct
    return []


def _objects_at(item: object, depth: int) -> Iterator[tuple[_Path, object]]:
    if not depth:
        yield (), item
        return
    for name, member in _members(item).items():
        yield from (((name, *path), each) for path, each in _objects_at(member, depth - 1))


def _members(decoded: object) -> _Object:
    return cast("_Object", decoded) if isinstance(decoded, dict) else {}


def _has_field(decoded: object, wanted: str) -> bool:
    members = _members(decoded)
    return wanted in members or bool(_similar_fields(members, wanted))


def _similar_fields(document: _Object, wanted: str) -> list[str]:
    return [name for name in document if normalise_name(name) == normalise_name(wanted)]


def _field(document: _Object, wanted: str, option: str) -> object:
    if wanted in document:
        return document[wanted]
    if len(similar := _similar_fields(document, wanted)) != 1:
        raise BadRecord(f"there is no field {wanted!r}; use {option} to select one of: {_shown(document)}")
    return document[similar[0]]


def _shown(names: _Object) -> str:
    return ", ".join(list(names)[:_SHOWN_FIELDS])[:200]
