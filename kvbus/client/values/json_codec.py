"""Typed values as JSON. Only the types that are not plain JSON need pydantic."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from math import isfinite
from typing import Any, Generic, TypeVar, cast

from kvbus.client.caller_warnings import warn_caller
from kvbus.client.failures import InvalidValue
from kvbus.client.values.comparison import Cause, Comparison, Difference
from kvbus.client.values.init_false import restore_fields
from kvbus.client.values.schema import Schema
from kvbus.errors import ConfigError

T = TypeVar("T")
_PLAIN_TYPES: tuple[object, ...] = (object, dict, list, str, int, bool)
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_BYTES_REMEDY = 'set ser_json_bytes="base64" and val_json_bytes="base64" in the pydantic config of the class'
_FLOAT_REMEDY = "JSON has no infinity or NaN; use None, or set the model's ser_json_inf_nan"
_REMEDIES = {
    Cause.CLASS: "declare a discriminated union of the classes, in which a Literal field names each class",
    Cause.TYPE: "declare its type, or convert it before the put",
    Cause.BYTES: _BYTES_REMEDY,
    Cause.KEYS: "declare the key and its type, and use no two keys that have the same text in JSON",
    Cause.ALIAS: "set validate_by_name=True in the model's config",
    Cause.NO_INIT: "keep it up to date, give it a default that __post_init__ does not replace, or remove init=False",
    Cause.OTHER: "make its validators and serializers leave a valid value unchanged",
}


class JsonCodec(Generic[T]):
    """Converts between the values of one type and JSON.

    Args:
        value_type: The type of the values.
        exact: Whether to refuse a value that would come back different, and to warn about a masked secret.

    Raises:
        ConfigError: The type needs pydantic, which is not installed.
    """

    def __init__(self, value_type: Any, exact: bool = True) -> None:
        self._name = value_type.__name__ if isinstance(value_type, type) else str(value_type)
        self._exact = exact
        self._json: _PlainJson | _PydanticJson
        if value_type in _PLAIN_TYPES:
            self._json = _PlainJson(value_type)
        else:
            try:
                self._json = _PydanticJson(value_type)
            except ImportError:
                raise ConfigError(f"the type {self._name} needs pydantic; run: pip install pydantic") from None

    def encode(self, key: object, value: T) -> bytes:
        """Return a value's JSON. Raise :class:`InvalidValue` with ``key`` unless the value can be read again."""
        stored = b""
        try:
            stored = self._json.dump(value)
            loaded = self._json.load(stored)
            if not self._exact and _loses_float(value, stored):
                raise ValueError(_FLOAT_REMEDY)
        except (TypeError, ValueError) as error:
            problem = f"the new value is not a valid {self._name}, and was not stored: {error}"
            if _FLOAT_REMEDY not in problem and ("Out of range float" in problem or _loses_float(value, stored)):
                problem += f"; {_FLOAT_REMEDY}"
            if "invalid utf-8" in problem or "type bytes is not JSON" in problem:
                problem += f"; to store binary data, use a model or a dataclass, and {_BYTES_REMEDY}"
            raise InvalidValue(key, problem) from error
        if self._exact and (differences := self._json.differences(value, loaded, stored)):
            self._refuse_or_warn(key, differences)
        return stored

    def decode(self, key: object, stored: bytes) -> T:
        """Return the value that ``stored`` holds, or raise :class:`InvalidValue` with ``key``."""
        try:
            return cast("T", self._json.load(stored))
        except (TypeError, ValueError) as error:
            raise InvalidValue(key, f"the stored value is not a valid {self._name}: {error}") from error

    def _refuse_or_warn(self, key: object, differences: Collection[Difference]) -> None:
        for path, cause, original, loaded in differences:
            if cause is Cause.SECRET:
                continue
            old, new = type(original).__name__, type(loaded).__name__
            change = f"as {new} instead of {old}" if cause in (Cause.CLASS, Cause.TYPE) else "different"
            # An inexact codec refuses such a float too.
            remedy = (
                _FLOAT_REMEDY if cause is Cause.FLOAT else f"{_REMEDIES[cause]}, or pass exact=False to accept that"
            )
            raise InvalidValue(
                key, f"the new value was not stored, because {self._part(path)} would come back {change}; {remedy}"
            )
        # Python remembers the text of each warning, so the text must not vary with indexes and keys.
        for path in dict.fromkeys(
            tuple("[...]" if step[0] == "[" else step for step in each.path) for each in differences
        ):
            warn_caller(
                f"{self._part(path)} is a secret, so it is stored as asterisks and cannot be read again; give it a "
                "field_serializer that returns get_secret_value(), or pass exact=False to accept that"
            )

    def _part(self, path: tuple[str, ...]) -> str:
        return f"the field {''.join(path).removeprefix('.')} of {self._name}" if path else "it"


class _PlainJson:
    """The JSON of a type that needs no pydantic."""

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._comparison = Comparison(Schema({"type": "any"}))

    def dump(self, value: object) -> bytes:
        return _ENCODER.encode(value).encode()

    def load(self, stored: bytes) -> Any:
        value: object = json.loads(stored)
        if self._kind not in (object, type(value)):
            raise TypeError(f"found {type(value).__name__}")
        return value

    def differences(self, value: object, loaded: object, stored: bytes) -> Sequence[Difference]:
        # Only keys with the same text can lose data here, and a second dump rules that out faster than a comparison.
        return () if value == loaded or self.dump(loaded) == stored else self._comparison.differences(value, loaded)


class _PydanticJson:
    """The JSON of any other type. It has field names instead of aliases."""

    def __init__(self, value_type: Any) -> None:
        from pydantic import TypeAdapter

        self._adapter = TypeAdapter[Any](value_type)

    @cached_property
    def _schema(self) -> Schema:
        # This waits for the first value, because the type may refer to a class that is defined after the collection.
        return Schema(dict(self._adapter.core_schema))

    @cached_property
    def _comparison(self) -> Comparison:
        return Comparison(self._schema)

    def dump(self, value: object) -> bytes:
        return self._adapter.serializer.to_json(value, by_alias=False, round_trip=True, warnings="error")

    def load(self, stored: bytes) -> Any:
        # The JSON of another program, or of an earlier version of the type, may have aliases.
        schema, validate = self._schema, self._adapter.validator.validate_json
        try:
            value = validate(stored, by_alias=False if schema.has_ambiguous_alias else None, by_name=True)
        except ValueError:
            if not schema.has_ambiguous_alias:
                raise
            value = validate(stored, by_name=True)
        if schema.has_field_without_init:
            restore_fields(schema, value, json.loads(stored))
        return value

    def differences(self, value: object, loaded: object, _stored: bytes) -> Sequence[Difference]:
        return self._comparison.differences(value, loaded)


def _loses_float(value: object, stored: bytes) -> bool:
    return b"null" in stored and _has_lost_float(value, json.loads(stored))


def _has_lost_float(value: object, written: object) -> bool:
    """Return whether pydantic has written an infinity or a NaN in ``value`` as null, which is its default."""
    if getattr(type(value), "__pydantic_root_model__", False):
        value = vars(value)["root"]
    if isinstance(written, dict):
        fields = cast("dict[str, object]", written)
        if isinstance(value, Mapping):
            return any(map(_has_lost_float, cast("Mapping[object, object]", value).values(), fields.values()))
        # Reading a deprecated field as an attribute would warn.
        own: Mapping[str, object] = getattr(value, "__dict__", {})
        originals = (own[name] if name in own else getattr(value, name, None) for name in fields)
        return any(map(_has_lost_float, originals, fields.values()))
    if isinstance(written, list) and isinstance(value, Collection):
        return any(map(_has_lost_float, cast("Collection[object]", value), cast("list[object]", written)))
    return written is None and isinstance(value, float) and not isfinite(value)
