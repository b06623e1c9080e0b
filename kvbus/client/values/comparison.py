"""Compares a value with the value that its JSON loads as.

``==`` cannot decide this. It is false for classes without ``__eq__`` and for fields that are not meant to be stored,
and a class's own ``__eq__`` can overlook a field. Models and dataclasses are therefore compared field by field.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from datetime import datetime
from decimal import Decimal
from enum import Enum
from functools import cached_property
from inspect import getattr_static
from itertools import takewhile
from math import isfinite, isnan
from typing import Any, NamedTuple, cast

from kvbus.client.values.schema import Node, Record, Schema, nodes

_MISSING: Any = object()
_SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_ARRAYS = (list, tuple)
_INCOMPARABLE = Exception
"""Two arrays have no truth value, a signalling NaN raises, and a class's own ``__eq__`` can raise anything."""
_RULES = ("function", "strip_whitespace", "to_lower", "to_upper")
"""The endings of the keys with which a schema or a config normalises a value."""


class Cause(Enum):
    """Why a part of a value comes back different. Each value is the remedy."""

    SECRET = "give the secret a field_serializer that returns get_secret_value(), or a default and exclude=True"
    CLASS = "declare a discriminated union of the classes, in which a Literal field names each class"
    TYPE = "declare its type, or convert it before the put"
    FLOAT = "JSON has no infinity or NaN; use None, or set the model's ser_json_inf_nan"
    BYTES = 'set ser_json_bytes="base64" and val_json_bytes="base64" in the pydantic config of the class'
    KEYS = "declare the key and its type, as in dict[int, str], and use no two keys that have the same text in JSON"
    ALIAS = "set validate_by_name=True in the model's config"
    OMITTED = "make the model's serializer write it, or give it a default and exclude=True"
    ADDED = "the type adds this key when it loads the value, so include it before the put"
    SERIALIZER = "round it in a validator instead of a serializer, and mask it only for display"
    VALIDATOR = (
        "normalise it before the put, as validate_assignment=True in the model's config does for an assignment, and "
        "make its validators leave a valid value unchanged"
    )
    DERIVED = (
        "if it is derived, use a property, computed_field or dataclasses.replace; if it holds state, make it an "
        "ordinary field that no hook or validator overwrites"
    )
    OTHER = "normalise it before the put, and make its validators and serializers leave a valid value unchanged"


class Difference(NamedTuple):
    """A part of a value that comes back different.

    Attributes:
        path: The way to the part, such as ``(".lines", "[2]", ".price")``.
    """

    path: tuple[str, ...]
    cause: Cause
    original: object
    loaded: object


class Comparison:
    """Compares the values of the type that ``schema`` describes.

    Args:
        entered: The ids of the objects whose attributes are being compared. Such objects may refer to each other.
    """

    def __init__(self, schema: Schema, entered: tuple[int, ...] = ()) -> None:
        self._schema, self._entered = schema, entered

    def differences(self, original: Any, loaded: Any) -> Sequence[Difference]:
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

    def differing_paths(self, one: object, other: object) -> set[tuple[str, ...]]:
        """Return the parts in which two loaded values differ."""
        return {each.path for pair in ((one, other), (other, one)) for each in self.differences(*pair)}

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
        for name, field in record.compared.items():
            old = originals[name] if name in originals else getattr(original, name, _MISSING)
            new = loadeds[name] if name in loadeds else getattr(loaded, name, _MISSING)
            if name in record.flat_fields and is_equal(old, new):
                continue
            if (inner := self.differences(old, new)) and _is_stored(field, old):
                found += _below(f".{name}", (each._replace(cause=_blame(each, name, field, loaded)) for each in inner))
        if (extra := getattr(original, "__pydantic_extra__", None)) is not None:
            found += self._of_mappings(extra, getattr(loaded, "__pydantic_extra__", None) or {})
        return found

    def _of_mappings(self, original: Mapping[Any, Any], loaded: Mapping[Any, Any]) -> Sequence[Difference]:
        if [*original] == [*loaded] and self._are_plainly_equal([*original.values()], [*loaded.values()]):
            return ()
        found: list[Difference] = []
        for key in {**original, **loaded}:
            if key in self._schema.excluded_keys:
                continue
            if key not in original or key not in loaded:
                found.append(Difference((f"[{key!r}]",), Cause.KEYS if key in original else Cause.ADDED, key, key))
            elif inner := self.differences(original[key], loaded[key]):
                found += _below(f"[{key!r}]", inner)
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
        for old in original:
            for new in [unmatched[old]] if old in unmatched else unmatched:
                if not self.differences(old, new):
                    del unmatched[new]
                    break
            else:
                return [Difference((), Cause.OTHER, original, loaded)]
        return [Difference((), Cause.OTHER, original, loaded)] if unmatched else ()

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
            # JSON keeps None apart from other values, so only the type's own code can have exchanged them.
            cause = Cause.OTHER if original is None or loaded is None else Cause.TYPE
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
    return not (value is _MISSING or (is_excluded and is_excluded(value)))


def _blame(difference: Difference, name: str, field: Node, loaded: Any) -> Cause:
    """Return the cause of a difference in a field of the record ``loaded``, as far as the field's schema shows it."""
    if not field:
        return Cause.DERIVED
    if name not in getattr(loaded, "__pydantic_fields_set__", (name,)) and difference.cause is not Cause.SECRET:
        return Cause.ALIAS if "validation_alias" in field else Cause.OMITTED
    if difference.cause not in (Cause.OTHER, Cause.DERIVED):
        return difference.cause
    # The code of a class inside the field has been examined with that class.
    layers = [*takewhile(lambda each: "ref" not in each, nodes(field))]
    if any(_is_own(each.get("serialization", {}).get("function")) for each in layers):
        return Cause.SERIALIZER
    settings = (key for each in (*layers, getattr(loaded, "model_config", {})) for key in each)
    return Cause.VALIDATOR if any(key.endswith(_RULES) for key in settings) else Cause.DERIVED


def _is_own(function: object) -> bool:
    return function is not None and not str(getattr(function, "__module__", "")).startswith("pydantic.")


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
