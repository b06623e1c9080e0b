"""Fields that a stored value lacks, and to which a default factory gives another value in each decode."""

from __future__ import annotations

import json
from copy import deepcopy
from dataclasses import MISSING
from typing import Any, TypeVar, cast

from kvbus.client.values.comparison import is_equal
from kvbus.client.values.hooks import Hooks

T = TypeVar("T")
_CONSTANT_FACTORIES: tuple[object, ...] = (None, MISSING, list, dict, set, frozenset, tuple)


def uses_factory(hooks: Hooks, value: object, stored: bytes) -> bool:
    """Return whether a default factory has filled a field of ``value``, which was decoded from ``stored``."""
    return any(_filled_fields(each.record, each.written) for each in hooks.walk(value, json.loads(stored)))


def repeat_defaults(hooks: Hooks, first: T, later: T, stored: bytes) -> T:
    """Return a new decode of ``stored`` with the defaults of ``first``, or ``later`` if that has them already.

    The defaults are added to the JSON, so that validators and hooks derive their fields from them. If that changes a
    default, as it masks a secret, the result is ``later`` too.
    """
    if is_equal(first, later):
        return later
    written, added = json.loads(stored), set[tuple[int, str]]()
    dumped = {id(each.record): each.written for each in hooks.walk(first, json.loads(hooks.json.dump(first)))}
    for old, new in [*zip(hooks.walk(first, written), hooks.walk(later, written), strict=True)]:
        for name in _filled_fields(old.record, old.written):
            if name in dumped[id(old.record)] and not is_equal(getattr(old.record, name), getattr(new.record, name)):
                old.written[name] = dumped[id(old.record)][name]
                added.add((id(old.record), name))
    if not added:
        return later
    repeated, written = hooks.json.load(json.dumps(written).encode()), json.loads(stored)
    for old, new in zip(hooks.walk(first, written), hooks.walk(repeated, written), strict=True):
        for name in [name for record, name in added if record == id(old.record)]:
            # A copy also has what JSON loses and ``==`` overlooks, such as a time zone.
            copy = deepcopy(default := getattr(old.record, name))
            if not (is_equal(default, getattr(new.record, name)) and is_equal(default, copy)):
                return later
            object.__setattr__(new.record, name, copy)
        if hasattr(old.record, "model_fields_set"):
            cast("Any", new.record).model_fields_set.intersection_update(cast("Any", old.record).model_fields_set)
    return cast("T", repeated)


def _filled_fields(record: object, written: dict[str, object]) -> list[str]:
    """Return the fields that have a default factory and that ``written`` lacks."""
    kind = type(record)
    fields: dict[str, Any] = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__dataclass_fields__", {})
    return [
        name
        for name, field in fields.items()
        if field.default_factory not in _CONSTANT_FACTORIES and not {name, getattr(field, "alias", None)} & {*written}
    ]
