"""Carries the stored fields that a type does not know through ``modify``.

Each such field belongs to a JSON object. It follows the record that was loaded from that object, wherever the function
moves it, and otherwise passes to the record of the same class that takes its place. Equal known fields do not identify
a record, so a copy counts as a new one. The items of a list cannot be matched in this way, because a validator may have
reordered them, so an unchanged list is kept whole.
"""

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import reduce
from operator import getitem
from typing import Any, NamedTuple

from kvbus.client.values.pydantic_json import PydanticJson
from kvbus.client.values.schema import Node, Schema, aliases, field_value

_ABSENT = object()
_Path = tuple[str, ...]


class StoredObject(NamedTuple):
    """A record or a mapping inside a value.

    Attributes:
        path: The keys that lead to it in the JSON. The whole value has the key "" of an outer object.
        written: The JSON object that the type writes for it.
        kept: The stored JSON of each field that ``written`` lacks or hides.
    """

    path: _Path
    value: object
    written: dict[str, Any]
    kept: dict[str, object]


def find_unknown(codec: PydanticJson, value: object, stored: bytes) -> list[StoredObject]:
    """Return the objects in a value that has just been loaded from ``stored``, or none if a dump would lose nothing."""
    # The function may repair a field whose value has another type, such as an unvalidated default.
    if (written := codec.dump(value, is_strict=False)) == stored:
        return []
    objects = [*_walk(codec.schema, {"": value}, {"": json.loads(written)}, {"": json.loads(stored)}, ())]
    return objects if any(each.kept for each in objects) else []


def keep_unknown(codec: PydanticJson, value: object, stored: bytes, olds: list[StoredObject]) -> bytes:
    """Add the kept fields of ``olds`` to the JSON of ``value``, except those that would change how it loads."""
    written = {"": json.loads(stored)}
    news = [*_walk(codec.schema, {"": value}, written, written, ())]
    by_id, surviving = {id(old.value): old for old in olds}, {id(new.value) for new in news}
    replaced = defaultdict[_Path, list[StoredObject]](list)
    for old in olds:
        if id(old.value) not in surviving:
            replaced[old.path].append(old)
    # A field of one class is tried in all its records at once, so that the number of loads stays small.
    fields = defaultdict[tuple[type, str], dict[_Path, object]](dict)
    for new in news:
        own = by_id.get(id(new.value), new)
        # Only siblings give one place several records.
        here = [old for old in replaced[new.path] if _are_related(type(old.value), type(new.value))]
        for old in [own, *here] if own.path == new.path else [own]:
            for name, kept in old.kept.items():
                if new.written.get(name, _ABSENT) == old.written.get(name, _ABSENT):
                    fields[type(new.value), name].setdefault((*new.path, name), kept)
    result = _with(stored, {path: kept for field in fields.values() for path, kept in field.items()})
    if _loads_alike(codec, stored, result):
        return result
    result = stored
    for field in fields.values():
        if _loads_alike(codec, stored, longer := _with(result, field)):
            result = longer
    return result


def _are_related(one: type, other: type) -> bool:
    return issubclass(one, other) or issubclass(other, one)


def _walk(schema: Schema, value: Any, written: Any, stored: Any, path: _Path) -> Iterator[StoredObject]:
    if not type(written) is type(stored) is dict:
        return
    fields, kept = _fields_of(schema, value), dict[str, object]()
    keys = {name: _stored_key(name, field, stored) for name, field in (fields or {}).items()}
    if fields is not None:
        # Another program may have stored a computed field, which would become stale.
        record = schema.records.get(value.__class__)
        known = {*written, *keys.values(), *(record.computed if record else ())}
        kept = {key: stored[key] for key in stored if key not in known}
    for name, part in _parts(value, written):
        old, new = stored.get(keys.get(name, name), _ABSENT), written[name]
        while getattr(part, "__pydantic_root_model__", False):
            part = part.root
        # ``__post_init__`` can hide the stored value of a field with ``init=False``.
        may_be_hidden = fields and fields.get(name, {}).get("init") is False
        if old is not _ABSENT and old != new and (may_be_hidden or _items_keep_fields(schema, part, new, old)):
            kept[name] = old
        yield from _walk(schema, part, new, old, (*path, name))
    yield StoredObject(path, value, written, kept)


def _items_keep_fields(schema: Schema, value: Any, written: Any, stored: Any) -> bool:
    """Return whether a value is a list or the like, and one of its items has a field to keep."""
    if {written.__class__, stored.__class__} != {list} or not hasattr(value, "__len__"):
        return False
    items, news, olds = (dict(enumerate[object](each)) for each in (value, written, stored))
    return any(each.kept for each in _walk(schema, items, news, olds, ()))


def _fields_of(schema: Schema, value: Any) -> Mapping[str, Node] | None:
    """Return the fields of a record, or None for a mapping. Only its keys show that a ``dict`` is a ``TypedDict``."""
    if not issubclass(value.__class__, Mapping):
        return record.fields if (record := schema.record_of(value.__class__)) else {}
    return next((fields for fields in schema.typed_dicts if value.keys() <= fields.keys()), None)


def _stored_key(name: str, field: Node, stored: Mapping[str, object]) -> str:
    return next((path[0] for path in ([name], *aliases(field)) if len(path) == 1 and path[0] in stored), name)


def _parts(value: Any, written: Mapping[str, object]) -> Iterator[tuple[str, Any]]:
    """Return each key of ``written`` with the part of ``value`` that it holds."""
    if issubclass(value.__class__, Mapping):
        # A key that is not a string has been converted, but has kept its position.
        return ((name, value.get(name, item)) for name, item in zip(written, value.values(), strict=False))
    return ((name, field_value(value, name, object())) for name in written)


def _with(stored: bytes, fields: Mapping[_Path, object]) -> bytes:
    outer = {"": json.loads(stored)}
    # An inner field goes first, because an outer one may replace its object.
    for path in sorted(fields, key=len, reverse=True):
        reduce(getitem, path[:-1], outer)[path[-1]] = fields[path]
    return json.dumps(outer[""], ensure_ascii=False, separators=(",", ":")).encode()


def _loads_alike(codec: PydanticJson, stored: bytes, longer: bytes) -> bool:
    """Return whether two texts give the same value, apart from the parts that differ at each load, such as the time."""

    def differing(one: object, other: object) -> set[_Path]:
        return {each.path for pair in ((one, other), (other, one)) for each in codec.comparison.differences(*pair)}

    try:
        changed = differing(first := codec.load(stored), codec.load(longer))
        return not changed or changed <= differing(first, codec.load(stored))
    except Exception:
        return False
