"""Makes each field of the type ``Iterable`` a list.

pydantic puts an iterator into such a field. A dump would exhaust it, so that neither a comparison nor a second dump
would see its items.
"""

from collections import deque
from collections.abc import Iterator
from operator import is_
from threading import RLock
from typing import Any, cast

from kvbus.client.values.schema import NOT_SCHEMAS, Node, Schema, field_value, nodes

_building = RLock()


def converters_with_lists(root: Node, value_type: object) -> tuple[Any, Any]:
    """Return a validator and a serializer that treat each ``Iterable`` in a core schema as a list."""
    from pydantic_core import SchemaSerializer, SchemaValidator

    config = next((each.get("config") for each in nodes(root) if each.get("cls") is value_type), None)
    # For a class that is marked as complete, pydantic ignores the schema and reuses the class's own validator.
    with _building:
        classes: list[Any] = [each["cls"] for each in nodes(root) if "cls" in each]
        complete = [kind for kind in classes if kind.__dict__.get("__pydantic_complete__")]
        for kind in complete:
            kind.__pydantic_complete__ = False
        try:
            return SchemaValidator(changed := _with_lists(root), config), SchemaSerializer(changed, config)
        finally:
            for kind in complete:
                kind.__pydantic_complete__ = True


def _with_lists(part: Any) -> Any:
    if isinstance(part, list | tuple):
        children = [*map(_with_lists, cast("list[object]", part))]
        return children if isinstance(part, list) else tuple(children)
    if part.__class__ is not dict:
        return part
    # A mapping of field names can have the key "type" too, but its value is then a schema.
    opaque = NOT_SCHEMAS if isinstance(part.get("type"), str) else ()
    node = {key: child if key in opaque else _with_lists(child) for key, child in part.items()}
    return node | {"type": "list"} if node.get("type") == "generator" else node


def read_iterators(schema: Schema, value: Any) -> Any:
    """Return ``value`` with a list for each iterator. Mutable parts are changed in place, so they keep their items."""
    kind: type[Any] = value.__class__
    if isinstance(value, Iterator):
        return [read_iterators(schema, item) for item in cast("Iterator[object]", value)]
    if kind is tuple or hasattr(kind, "_make"):
        items = cast("tuple[object, ...]", value)
        read = [read_iterators(schema, item) for item in items]
        return items if all(map(is_, read, items)) else getattr(kind, "_make", tuple)(read)
    if isinstance(value, dict | list | deque):
        parts = cast("Any", value)
        for key in [*parts] if isinstance(value, dict) else range(len(parts)):
            if (part := read_iterators(schema, parts[key])) is not parts[key]:
                parts[key] = part
    elif record := schema.record_of(kind):
        for name, field in record.fields.items():
            old = field_value(value, name)
            if not field.get("serialization_exclude") and (part := read_iterators(schema, old)) is not old:
                object.__setattr__(value, name, part)
    return cast("object", value)
