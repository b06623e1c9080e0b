"""Compares a value with the value that its JSON loads as.

``==`` cannot decide this. It is false for classes without ``__eq__`` and for fields that are not meant to be stored,
and a class's own ``__eq__`` can overlook a field. Models and dataclasses are therefore compared field by field.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from datetime import datetime
from decimal import Decimal
from enum import Enum, auto
from functools import cached_property
from inspect import getattr_static
from math import isfinite, isnan
from typing import Any, NamedTuple, cast

from kvbus.client.values.schema import Node, Record, Schema

_MISSING: Any = object()
_SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_ARRAYS = (list, tuple)
_INCOMPARABLE = Exception
"""Two arrays have no truth value, a signalling NaN raises, and a class's own ``__eq__`` can raise anything."""
_MASKS = ("**********", b"**********")


class Cause(Enum):
    """Why a part of a value comes back different.

    ``OMITTED`` is a field that the JSON lacks. ``UNCOMPARED`` is a dataclass field with ``init=False`` and
    ``compare=False``, such as the time of loading.
    """

    SECRET = auto()
    CLASS = auto()
    TYPE = auto()
    FLOAT = auto()
    BYTES = auto()
    KEYS = auto()
    ALIAS = auto()
    OMITTED = auto()
    UNCOMPARED = auto()
    OTHER = auto()


class Difference(NamedTuple):
    """A part of a value that comes back different.

    Attributes:
        path: The way to the part, such as ``(".lines", "[2]", ".price")``.
        field: The innermost model or dataclass of the original that contains the part, and the name of its field.
    """

    path: tuple[str, ...]
    cause: Cause
    original: object
    loaded: object
    field: tuple[object, str] | None = None


class Comparison:
    """Compares the values of the type that ``schema`` describes.

    Args:
        schema: The type.
        entered: The ids of the objects whose attributes are being compared. Such objects may refer to each other.
    """

    def __init__(self, schema: Schema, entered: tuple[int, ...] = ()) -> None:
        self._schema, self._entered = schema, entered

    def differences(self, original: Any, loaded: Any) -> Sequence[Difference]:
        """Return the parts of ``original`` that ``loaded`` does not have."""
        kind: type[Any] = loaded.__class__
        if (kind in _SCALARS or self._schema.is_flat) and is_equal(original, loaded):
            return ()
        if kind is list and isinstance(original, _ARRAYS):
            return self._of_sequences(cast("Collection[Any]", original), loaded)
        if kind is not dict and (record := self._schema.records.get(kind) or self._schema.record_of(kind)):
            return self._of_records(original, loaded, record)
        if _are_both(Mapping, original, loaded):
            return self._of_mappings(original, loaded)
        if _are_both(Set, original, loaded):
            return self._of_sets(original, loaded)
        if hasattr(loaded, "_fields") and hasattr(original, "_fields") and type(original) is not kind:
            return [Difference((), Cause.CLASS, original, loaded)]
        if isinstance(original, kind) and _is_sequence(loaded):
            return self._of_sequences(cast("Collection[Any]", original), cast("Collection[Any]", loaded))
        return () if is_equal(original, loaded) else self._of_leaves(original, loaded)

    def _of_records(self, original: object, loaded: object, record: Record) -> Sequence[Difference]:
        if type(original) is not type(loaded):
            if _unparametrized(type(original)) is not _unparametrized(type(loaded)):
                return [Difference((), Cause.CLASS, original, loaded)]
        elif record.flat_state:
            try:
                if record.flat_state(original) == record.flat_state(loaded):
                    return ()
            except _INCOMPARABLE:
                pass
        found: list[Difference] = []
        originals, loadeds = getattr(original, "__dict__", {}), getattr(loaded, "__dict__", {})
        for name, field in record.fields.items():
            old = originals[name] if name in originals else getattr(original, name, _MISSING)
            new = loadeds[name] if name in loadeds else getattr(loaded, name, _MISSING)
            if name in record.flat_fields and is_equal(old, new):
                continue
            if (inner := self.differences(old, new)) and _is_stored(field, old):
                inner = [each._replace(field=each.field or (original, name)) for each in inner]
                found += _below(f".{name}", (_blame_field(each, name, field, loaded) for each in inner))
        if extra := getattr(original, "__pydantic_extra__", None):
            found += self._of_mappings(extra, getattr(loaded, "__pydantic_extra__", None) or {})
        return found

    def _of_mappings(self, original: Mapping[Any, Any], loaded: Mapping[Any, Any]) -> Sequence[Difference]:
        if [*original] == [*loaded] and self._are_plainly_equal([*original.values()], [*loaded.values()]):
            return ()
        found: list[Difference] = []
        unmatched = dict(loaded)
        for key, old in original.items():
            is_converted = self._schema.has_untyped_part and type(key) in _SCALARS and key not in loaded
            new = unmatched.pop(json.dumps(key) if is_converted and type(key) is not str else key, _MISSING)
            if key in self._schema.excluded_keys:
                continue
            if new is _MISSING:
                found.append(Difference((f"[{key!r}]",), Cause.KEYS, old, new))
            elif inner := self.differences(old, new):
                found += _below(f"[{key!r}]", inner)
        # A key that only the loaded mapping has is the default of a ``TypedDict``, so nothing is lost.
        return found

    def _of_sequences(self, original: Collection[Any], loaded: Collection[Any]) -> Sequence[Difference]:
        if len(original) != len(loaded):
            return [Difference((), Cause.OTHER, original, loaded)]
        if self._are_plainly_equal(list(original), list(loaded)):
            return ()
        found: list[Difference] = []
        for index, inner in enumerate(map(self.differences, original, loaded)):
            if inner:
                found += _below(f"[{index}]", inner)
        return found

    def _of_sets(self, original: Set[Any], loaded: Set[Any]) -> Sequence[Difference]:
        if original == loaded and _SCALARS.issuperset(map(type, loaded)):
            return ()
        # Each member is compared with its equal first, so that only members without one cost a search.
        unmatched = {member: member for member in loaded}
        found: list[Difference] = []
        for old in original:
            for new in [unmatched[old]] if old in unmatched else unmatched:
                inner = self.differences(old, new)
                if all(each.cause is Cause.SECRET for each in inner):
                    found += inner
                    del unmatched[new]
                    break
            else:
                return [Difference((), Cause.OTHER, original, loaded)]
        return [Difference((), Cause.OTHER, original, loaded)] if unmatched else found

    def _are_plainly_equal(self, originals: list[Any], loadeds: list[Any]) -> bool:
        """Compare scalars, or flat records of one class, without a Python call for each. False decides nothing."""
        kinds = set(map(type, loadeds))
        if kinds <= _SCALARS:
            return is_equal(originals, loadeds)
        record = self._schema.records.get(kinds.pop())
        if kinds or record is None or (state := record.flat_state) is None:
            return False
        try:
            return {*map(type, originals)} == {type(loadeds[0])} and [*map(state, originals)] == [*map(state, loadeds)]
        except _INCOMPARABLE:
            return False

    def _of_leaves(self, original: Any, loaded: Any) -> Sequence[Difference]:
        """Explain why two values that are not containers are unequal, unless nothing is lost."""
        cause = Cause.OTHER
        if hasattr(original, "get_secret_value"):
            if getattr(loaded, "get_secret_value", lambda: loaded)() in _MASKS:
                cause = Cause.SECRET
        elif _is_nan(original) and _is_nan(loaded):
            return ()
        elif isinstance(original, Enum) and type(original) in self._schema.enums and original.value == loaded:
            # ``use_enum_values`` converts a member when it is loaded, but not when it is the field's default.
            return ()
        elif isinstance(original, float) and not isfinite(original):
            cause = Cause.FLOAT
        elif isinstance(original, datetime) and isinstance(loaded, datetime):
            # A time that daylight saving repeats or skips is unequal to every time in another zone.
            if original.tzinfo and loaded.tzinfo and not original - loaded:
                return ()
        elif type(original) is not type(loaded):
            cause = Cause.TYPE
        elif isinstance(original, bytes):
            cause = Cause.BYTES
        elif getattr_static(original, "__eq__") is vars(object)["__eq__"] and not isinstance(original, Enum | type):
            return self._of_attributes(original, loaded)
        return [Difference((), cause, original, loaded)]

    def _of_attributes(self, original: object, loaded: object) -> Sequence[Difference]:
        """Compare the public attributes of two objects whose class has no ``__eq__``."""
        if id(original) in self._entered:
            return ()
        inner = Comparison(self._schema, (*self._entered, id(original)))
        kind, found = type(original), list[Difference]()
        slots = [name for base in kind.__mro__ for name in vars(base).get("__slots__", ())]
        for name in (*getattr(original, "__dict__", ()), *slots):
            if not name.startswith("_") and not isinstance(getattr(kind, name, None), cached_property):
                found += _below(
                    f".{name}", inner.differences(getattr(original, name, None), getattr(loaded, name, None))
                )
        return found


def _below(step: str, differences: Iterable[Difference]) -> list[Difference]:
    return [each._replace(path=(step, *each.path)) for each in differences]


def _is_stored(field: Node, value: object) -> bool:
    is_excluded = field.get("serialization_exclude_if")
    return not (value is _MISSING or field.get("serialization_exclude") or (is_excluded and is_excluded(value)))


def _blame_field(difference: Difference, name: str, field: Node, loaded: Any) -> Difference:
    """Correct the cause of a difference if pydantic has not read the field of the record ``loaded`` at all."""
    if difference.cause is Cause.SECRET:
        return difference
    if field.get("init") is False and difference.cause is Cause.OTHER and not loaded.__dataclass_fields__[name].compare:
        return difference._replace(cause=Cause.UNCOMPARED)
    if name not in getattr(loaded, "__pydantic_fields_set__", (name,)):
        return difference._replace(cause=Cause.ALIAS if "validation_alias" in field else Cause.OMITTED)
    return difference


def is_equal(original: object, loaded: object) -> bool:
    """Return whether two objects are equal. Objects that cannot be compared are not."""
    try:
        return bool(original is loaded or original == loaded)
    except _INCOMPARABLE:
        return False


def _are_both(kind: type, original: object, loaded: object) -> bool:
    return isinstance(original, kind) and isinstance(loaded, kind)


def _is_nan(value: object) -> bool:
    return value.is_nan() if isinstance(value, Decimal) else isinstance(value, float) and isnan(value)


def _is_sequence(value: object) -> bool:
    """Return whether a value is a list, a tuple, a deque, an array or the like."""
    return isinstance(value, Collection) and not isinstance(value, str | bytes | bytearray | Enum)


def _unparametrized(kind: type) -> type:
    """Return ``Box`` for the generic model ``Box[int]``, which pydantic makes a subclass."""
    return cast("type", getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind)
