"""The JSON of the types that need pydantic. It has field names instead of aliases."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import cached_property
from itertools import takewhile
from typing import Any, TypeVar, cast

from kvbus.client.values import variants
from kvbus.client.values.comparison import Cause, Comparison, Difference
from kvbus.client.values.init_false import restore_fields
from kvbus.client.values.iterators import read_iterators
from kvbus.client.values.schema import Node, Schema, nodes

T = TypeVar("T")


class PydanticJson:
    """Dumps, loads and compares the values of one type."""

    def __init__(self, value_type: Any) -> None:
        from pydantic import TypeAdapter

        self._type, self._adapter = value_type, TypeAdapter[Any](value_type)

    @cached_property
    def schema(self) -> Schema:
        # This waits for the first value, because the type may refer to a class that is defined after the collection.
        return Schema(dict(self._adapter.core_schema))

    @cached_property
    def comparison(self) -> Comparison:
        return Comparison(self.schema)

    @cached_property
    def _converters(self) -> tuple[Any, Any]:
        """The validator and the serializer."""
        if self.schema.has_iterable:
            return self._build(dict(self._adapter.core_schema))
        return self._adapter.validator, self._adapter.serializer

    @cached_property
    def _bare_converters(self) -> tuple[Any, Any]:
        return self._build(variants.without_own_code(dict(self._adapter.core_schema)))

    @cached_property
    def _hookless_converters(self) -> tuple[Any, Any]:
        return self._build(variants.without_hooks(dict(self._adapter.core_schema)))

    def _build(self, root: Node) -> tuple[Any, Any]:
        config = next((each.get("config") for each in nodes(root) if each.get("cls") is self._type), None)
        return variants.build(variants.with_lists(root), config)

    def check_type(self) -> None:
        """Raise pydantic's own error if the type refers to a class that is not defined."""
        dict(self._adapter.core_schema)

    def prepare(self, value: T) -> T:
        """Return the value in a form that a dump does not use up."""
        return cast("T", read_iterators(self.schema, value)) if self.schema.has_iterable else value

    def dump(self, value: object) -> bytes:
        return cast("bytes", self._converters[1].to_json(value, by_alias=False, round_trip=True, warnings="error"))

    def load(self, stored: bytes) -> Any:
        # A model with an ``__init__`` of its own still makes iterators.
        value = self.prepare(self._validate(self._converters[0], stored))
        if self.schema.fields_without_init:
            restore_fields(self.schema, value, json.loads(stored))
        return value

    def _validate(self, validator: Any, stored: bytes) -> object:
        # The JSON of another program, or of an earlier version of the type, may have aliases.
        is_ambiguous = self.schema.has_ambiguous_alias
        try:
            return validator.validate_json(stored, by_alias=False if is_ambiguous else None, by_name=True)
        except ValueError:
            if not is_ambiguous:
                raise
            return validator.validate_json(stored, by_name=True)

    def differences(self, value: object, loaded: object, _stored: bytes) -> Sequence[Difference]:
        return self.comparison.differences(value, loaded)

    def losses(self, value: object, loaded: object, stored: bytes, changes: list[Difference]) -> list[Difference]:
        """Return the reasons to refuse a value that has loaded with ``changes``, or none if it was only normalised.

        A change is a normalisation if it does not happen without the type's own code, and if a second round trip
        changes nothing more.
        """
        if unread := [each for each in changes if each.cause in (Cause.ALIAS, Cause.OMITTED)]:
            return unread
        try:
            # A validator may reorder the items of a list, so a loss anywhere in a changed list counts.
            changed = {_up_to_items(each) for each in changes}
            bare = self.comparison.differences(value, self._round_trip(self._bare_converters, value))
            if lost := [each for each in bare if each.cause is not Cause.SECRET and _overlaps(each, changed)]:
                return lost
            if self._ran_without_restored_fields(stored, changes):
                return changes
            again = self.comparison.differences(loaded, self.load(self.dump(loaded)))
        except Exception:
            return changes
        return [each for each in again if each.cause not in (Cause.SECRET, Cause.UNCOMPARED)]

    def round_trip_without_hooks(self, value: object) -> object:
        return self._round_trip(self._hookless_converters, value)

    def _round_trip(self, converters: tuple[Any, Any], value: object) -> object:
        validator, serializer = converters
        stored = serializer.to_json(value, by_alias=False, round_trip=True, warnings=False, fallback=repr)
        loaded = self._validate(validator, stored)
        if self.schema.fields_without_init:
            restore_fields(self.schema, loaded, json.loads(stored), derives=False)
        return loaded

    def _ran_without_restored_fields(self, stored: bytes, changes: list[Difference]) -> bool:
        """Return whether the code that has changed the value saw defaults in place of fields with ``init=False``.

        It may have added up those defaults, or have reordered items that then got each other's fields.
        """
        derived = {f".{name}" for name in self.schema.fields_without_init}
        return (
            bool(derived)
            and any(derived.isdisjoint(each.path) for each in changes)
            and restore_fields(self.schema, self._validate(self._converters[0], stored), json.loads(stored))
        )


def _up_to_items(difference: Difference) -> tuple[str, ...]:
    """Return the path of a difference up to its first index or key."""
    return tuple(takewhile(lambda step: step[0] != "[", difference.path))


def _overlaps(difference: Difference, paths: set[tuple[str, ...]]) -> bool:
    """Return whether a difference lies inside one of ``paths``, or contains one."""
    return any(difference.path[: len(path)] == path[: len(difference.path)] for path in paths)
