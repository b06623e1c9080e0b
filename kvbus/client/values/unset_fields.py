"""Keeps the unset fields of pydantic models unset, by omitting their nulls from the JSON.

pydantic's ``exclude_unset`` would omit too much: the result of a ``default_factory``, and the items that were added to
a default list.
"""

import json
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import cast

from kvbus.client.values.pydantic_json import PydanticJson
from kvbus.client.values.schema import field_value

type _Field = tuple[type, str]


def omit_unset(converter: PydanticJson, value: object, stored: bytes) -> bytes:
    """Return ``stored``, which is the JSON of ``value``, without the fields that are None only by default."""

    def without(fields: Collection[_Field]) -> bytes | None:
        """Return None if the value would load differently."""
        # A validator may raise any exception.
        with suppress(Exception):
            document = json.loads(stored)
            for field, members in [*_unset_nulls(value, document)]:
                if field in fields:
                    del members[field[1]]
            shorter = json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode()
            if not converter.comparison.differences(converter.load(stored), converter.load(shorter)):
                return shorter
        return None

    if b"null" not in stored or not (unset := dict(_unset_nulls(value, json.loads(stored)))):
        return stored
    if shortest := without(unset):
        return shortest
    # A null can select the class in a union. Only such fields stay.
    omitted, shortest = list[_Field](), stored
    for each in unset:
        if candidate := without([*omitted, each]):
            omitted, shortest = [*omitted, each], candidate
    return shortest


def _unset_nulls(value: object, written: object) -> Iterator[tuple[_Field, dict[str, object]]]:
    """Yield each unset field that has its default None, with the object in ``written`` that has its null."""
    if getattr(type(value), "__pydantic_root_model__", False):
        yield from _unset_nulls(vars(value)["root"], written)
    elif isinstance(written, list) and isinstance(value, Collection):
        for item, part in zip(cast("Collection[object]", value), cast("list[object]", written), strict=False):
            yield from _unset_nulls(item, part)
    elif isinstance(written, dict):
        members = cast("dict[str, object]", written)
        if isinstance(value, Mapping):
            items = cast("Mapping[object, object]", value)
            # JSON has turned the keys of other types into text, so only their position identifies them.
            for (name, part), item in zip(members.items(), items.values(), strict=False):
                yield from _unset_nulls(items.get(name, item), part)
            return
        given: Collection[str] = getattr(value, "__pydantic_fields_set__", members)
        for name, part in members.items():
            if part is not None:
                yield from _unset_nulls(field_value(value, name), part)
            elif name not in given and field_value(value, name, ...) is None and _defaults_to_none(value, name):
                yield (type(value), name), members


def _defaults_to_none(model: object, name: str) -> bool:
    """Return whether a field's default is the constant None. A factory could give the worker another value."""
    fields: Mapping[str, object] = getattr(type(model), "__pydantic_fields__", {})
    return getattr(fields.get(name), "default", ...) is None
