"""Carries the stored fields that a type does not know through ``modify``.

Each such field belongs to a JSON object. It follows the record that was loaded from that object, wherever the function
moves it, and otherwise passes to the record of the same class that takes its place. Equal known fields do not identify
a record, so a copy counts as a new one.

A position in a list is a place only while the list is unchanged. If an item leaves a changed list while a new one
appears, the new one may be its copy or an unrelated item. Neither guess is safe, so the change is refused.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from hashlib import blake2s
from itertools import cycle
from operator import getitem
from typing import Any

from kvbus.client.values.list_items import is_written_in_order, stored_items
from kvbus.client.values.pydantic_json import PydanticJson
from kvbus.client.values.schema import Node, Schema, field_value, stored_key

_ABSENT = object()
_Path = tuple[str | int, ...]
_Place = tuple[str | int | bytes, ...]
"""The name of a field, followed by the digest and an index of each list on the way to an object in that field."""


@dataclass(eq=False, slots=True)
class StoredObject:
    """A record or a mapping inside a value.

    Attributes:
        path: The keys and indexes that lead to it in the JSON. The whole value has the key "" of an outer object.
        written: The JSON object that the type writes for it.
        is_in_order: Whether ``path`` and ``written`` are certain. A serializer may have reordered a list.
        kept: The stored JSON of each field that ``written`` lacks or hides.
        whole_lists: The lists in ``kept``, whose items could not be matched, each with one unknown field of an item.
        children: The objects directly inside it.
    """

    path: _Path
    value: Any
    written: dict[str, Any]
    is_in_order: bool
    kept: dict[str, object] = field(default_factory=dict[str, object])
    whole_lists: dict[str, str] = field(default_factory=dict[str, str])
    children: dict[_Place, StoredObject] = field(default_factory=dict[_Place, "StoredObject"])

    def tree(self) -> Iterator[StoredObject]:
        yield self
        for child in self.children.values():
            yield from child.tree()

    @property
    def list_path(self) -> _Path | None:
        """The path of the innermost list around it."""
        return next((self.path[:at] for at in reversed(range(len(self.path))) if isinstance(self.path[at], int)), None)

    @property
    def unknown_field(self) -> str | None:
        """The name of one field that would be lost with this object."""
        return next((self.whole_lists.get(name, name) for name in self.kept), None)


class FieldLoss(Exception):
    """A change would lose a stored field. The message names the remedies."""


def find_unknown(codec: PydanticJson, values: Sequence[object], stored: Sequence[bytes]) -> list[StoredObject]:
    """Describe each sibling that has just been loaded from ``stored``, or none if their dumps would lose nothing."""
    # The function may repair a field whose value has another type, such as an unvalidated default.
    written = [codec.dump(value, is_strict=False) for value in values]
    if written == stored:
        return []
    roots = [
        _object(codec.schema, {"": value}, {"": json.loads(own)}, {"": json.loads(theirs)}, (), is_in_order=True)
        for value, own, theirs in zip(values, written, stored, strict=True)
    ]
    return roots if any(each.kept for root in roots for each in root.tree()) else []


def keep_unknown(codec: PydanticJson, value: object, stored: bytes, olds: list[StoredObject]) -> bytes:
    """Add the kept fields of ``olds`` to the JSON of ``value``, except those that would change how it loads.

    Raises:
        FieldLoss: It is uncertain to which item of a list a field belongs.
    """
    written = {"": json.loads(stored)}
    root = _object(codec.schema, {"": value}, written, written, (), is_in_order=True)
    by_id = {id(old.value): old for each in olds for old in each.tree()}
    surviving = {id(new.value) for new in root.tree()}
    sources = dict(_sources(root, olds, by_id, surviving))
    _check_replaced_items(by_id.values(), sources)
    _check_whole_lists(by_id.values(), sources, surviving)
    # A field of one class is tried in all its records at once, so that the number of loads stays small.
    fields = defaultdict[tuple[type, str], dict[_Path, object]](dict)
    whole_lists: dict[_Path, str] = {}
    for new, its_olds in sources.items():
        for old in its_olds:
            for name, kept in old.kept.items():
                if not new.is_in_order:
                    raise _unmatched(old.whole_lists.get(name, name))
                if _is_unchanged(name, old, new):
                    fields[type(new.value), name].setdefault((*new.path, name), kept)
                    if name in old.whole_lists:
                        whole_lists[*new.path, name] = old.whole_lists[name]
    result = _with(stored, {path: kept for paths in fields.values() for path, kept in paths.items()})
    if _loads_alike(codec, stored, result):
        return result
    result = stored
    for paths in fields.values():
        if _loads_alike(codec, stored, longer := _with(result, paths)):
            result = longer
        elif lost := [whole_lists[path] for path in paths if path in whole_lists]:
            raise _unmatched(lost[0])
    return result


def _sources(
    new: StoredObject, in_place: list[StoredObject], by_id: Mapping[int, StoredObject], surviving: set[int]
) -> Iterator[tuple[StoredObject, list[StoredObject]]]:
    """Yield each object of the new value with the old objects whose fields it receives, in order of precedence.

    ``in_place`` has the old object at the place of ``new``. Only siblings give one place several objects.
    """
    olds = [old for old in in_place if id(old.value) not in surviving]
    if (own := by_id.get(id(new.value))) is not None:
        olds = [own, *olds] if own in in_place else [own]
    for place, child in new.children.items():
        yield from _sources(child, [old.children[place] for old in olds if place in old.children], by_id, surviving)
    yield new, [old for old in olds if _are_related(old.value.__class__, new.value.__class__)]


def _check_replaced_items(olds: Collection[StoredObject], sources: Mapping[StoredObject, list[StoredObject]]) -> None:
    """Refuse a new object that may stand for a removed item with unknown fields, because of its list or its class."""
    continued = {old for its_olds in sources.values() for old in its_olds}
    added = [new for new, its_olds in sources.items() if not its_olds]
    grown_lists = {new.path[:-1] for new in added if isinstance(new.path[-1], int)}
    # Mappings have one class, so only a common field shows that two of them are of one kind.
    added_kinds = {(new.value.__class__, name) for new in added for name in new.written}
    for old in olds:
        if old.kept and old not in continued and (own_list := old.list_path) is not None:
            is_alike = (name in old.written and _are_related(kind, old.value.__class__) for kind, name in added_kinds)
            if own_list in grown_lists or any(is_alike):
                raise FieldLoss(
                    f"an item of a list was replaced, which would lose its stored field {old.unknown_field!r}; change "
                    "the item in place, remove and add items in separate calls, declare the field, or use put"
                )


def _check_whole_lists(
    olds: Collection[StoredObject], sources: Mapping[StoredObject, list[StoredObject]], surviving: set[int]
) -> None:
    """Refuse a change of a list that can only be kept whole, unless the change removes all of its items."""
    successors = {old: new for new, its_olds in sources.items() for old in its_olds}
    for old in olds:
        for name, unknown in old.whole_lists.items():
            new = successors.get(old)
            if new is not None and _is_unchanged(name, old, new):
                continue
            items = (item for place, item in old.children.items() if place[0] == name)
            if (new is not None and new.written.get(name)) or any(id(item.value) in surviving for item in items):
                raise _unmatched(unknown)


def _unmatched(unknown: str) -> FieldLoss:
    return FieldLoss(
        f"the items of a list cannot be matched with their JSON, which would lose their stored field "
        f"{unknown!r}; declare the field, or use put"
    )


def _is_unchanged(name: str, old: StoredObject, new: StoredObject) -> bool:
    return bool(new.written.get(name, _ABSENT) == old.written.get(name, _ABSENT))


def _are_related(one: type, other: type) -> bool:
    return issubclass(one, other) or issubclass(other, one)


def _object(schema: Schema, value: Any, written: Any, stored: Any, path: _Path, *, is_in_order: bool) -> StoredObject:
    found, fields = StoredObject(path, value, written, is_in_order), _fields_of(schema, value)
    keys = {name: stored_key(name, each, stored) for name, each in (fields or {}).items()}
    if fields is not None:
        # Another program may have stored a computed field, which would become stale.
        record = schema.records.get(value.__class__)
        known = {*written, *keys.values(), *(record.computed if record else ())}
        found.kept = {key: stored[key] for key in stored if key not in known}
    for name, part in _parts(value, written):
        old, new = stored.get(keys.get(name, name), _ABSENT), written[name]
        # ``__post_init__`` can hide the stored value of a field with ``init=False``.
        if old is not _ABSENT and old != new and fields and fields.get(name, {}).get("init") is False:
            found.kept[name] = old
        if unknown := _add_children(schema, found, part, new, old, (name,), is_in_order=is_in_order):
            found.kept[name], found.whole_lists[name] = old, unknown
    return found


def _add_children(
    schema: Schema, parent: StoredObject, value: Any, written: Any, stored: Any, place: _Place, *, is_in_order: bool
) -> str | None:
    """Add the objects in one part of ``parent``. Return an unknown field of a list's items that cannot be matched."""
    while getattr(value, "__pydantic_root_model__", False):
        value = value.root
    # A default, or a value that a validator has converted, has no stored fields.
    stored = stored if stored.__class__ is written.__class__ else written
    if written.__class__ is dict:
        path = (*parent.path, *(step for step in place if not isinstance(step, bytes)))
        parent.children[place] = _object(schema, value, written, stored, path, is_in_order=is_in_order)
    if written.__class__ is not list or {dict, list}.isdisjoint(map(type, written)) or not hasattr(value, "__len__"):
        return None
    items, unknown = [*value], None
    is_aligned = is_written_in_order(items, written)
    matched = stored_items(written, stored, _fields_of(schema, items[0]) or {}) if is_aligned else None
    if matched is None:
        unknown, matched = _any_unknown(schema, items, written, stored), written
    digest = blake2s(json.dumps(written).encode()).digest()
    for index, (item, new, old) in enumerate(zip(items, written, matched, strict=False)):
        inner = _add_children(
            schema, parent, item, new, old, (*place, digest, index), is_in_order=is_in_order and is_aligned
        )
        unknown = unknown or inner
    return unknown


def _any_unknown(schema: Schema, items: list[Any], written: list[Any], stored: list[Any]) -> str | None:
    """Return a field of some stored item that a loaded item lacks, or None if they have none."""
    if written == stored:
        return None
    for (item, new), old in zip(cycle(zip(items, written, strict=False)), stored, strict=False):
        outer = _object(schema, {"": item}, {"": new}, {"": old}, (), is_in_order=False)
        if unknown := next(filter(None, (each.unknown_field for each in outer.tree())), None):
            return unknown
    return None


def _fields_of(schema: Schema, value: Any) -> Mapping[str, Node] | None:
    """Return the fields of a record, or None for a mapping. Only its keys show that a ``dict`` is a ``TypedDict``."""
    if not issubclass(value.__class__, Mapping):
        return record.fields if (record := schema.record_of(value.__class__)) else {}
    return next((fields for fields in schema.typed_dicts if value.keys() <= fields.keys()), None)


def _parts(value: Any, written: Mapping[str, object]) -> Iterator[tuple[str, Any]]:
    """Return each key of ``written`` with the part of ``value`` that it holds."""
    if issubclass(value.__class__, Mapping):
        # A key that is not a string has been converted, but has kept its position.
        return ((name, value.get(name, item)) for name, item in zip(written, value.values(), strict=False))
    return ((name, field_value(value, name, object())) for name in written)


def _with(stored: bytes, fields: Mapping[_Path, object]) -> bytes:
    outer: Any = {"": json.loads(stored)}
    # An inner field goes first, because an outer one may replace its object.
    for path in sorted(fields, key=len, reverse=True):
        reduce(getitem, path[:-1], outer)[path[-1]] = fields[path]
    return json.dumps(outer[""], ensure_ascii=False, separators=(",", ":")).encode()


def _loads_alike(codec: PydanticJson, stored: bytes, longer: bytes) -> bool:
    """Return whether two texts give the same value, apart from the parts that differ at each load, such as the time."""
    differing = codec.comparison.differing_paths
    try:
        changed = differing(first := codec.load(stored), codec.load(longer))
        return not changed or changed <= differing(first, codec.load(stored))
    except Exception:
        return False
