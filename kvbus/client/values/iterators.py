"""Replaces the iterators in a value with lists.

pydantic puts an iterator into each field of the type ``Iterable``. A dump would exhaust it, so that neither a
comparison nor a second dump would see its items.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from operator import is_
from typing import Any, cast

from kvbus.client.values.schema import Schema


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
        own = getattr(value, "__dict__", {})
        for name, field in record.fields.items():
            old = own[name] if name in own else getattr(value, name, None)
            if not field.get("serialization_exclude") and (part := read_iterators(schema, old)) is not old:
                object.__setattr__(value, name, part)
    return cast("object", value)
