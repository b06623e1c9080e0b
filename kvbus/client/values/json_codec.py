"""Typed values as JSON. Only the types that are not plain JSON need pydantic."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from math import isfinite
from typing import Any, Generic, TypeVar, cast

from kvbus.client.caller_warnings import warn_caller
from kvbus.client.failures import InvalidValue
from kvbus.client.values.comparison import Cause, Comparison, Difference
from kvbus.client.values.hooks import Hidden, Hooks
from kvbus.client.values.pydantic_json import PydanticJson
from kvbus.client.values.schema import Schema
from kvbus.errors import ConfigError

T = TypeVar("T")
_PLAIN_TYPES: tuple[object, ...] = (object, dict, list, str, int, bool)
_MODULES = re.compile(r"\b(\w+\.)+(?=[A-Z])")
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_BYTES_REMEDY = 'set ser_json_bytes="base64" and val_json_bytes="base64" in the pydantic config of the class'
_FLOAT_REMEDY = "JSON has no infinity or NaN; use None, or set the model's ser_json_inf_nan"
_ADVICE = {
    Cause.CLASS: (
        "declare a discriminated union of the classes, in which a Literal field names each class",
        "its class and the fields that only this class has",
    ),
    Cause.TYPE: ("declare its type, or convert it before the put", "its type"),
    Cause.BYTES: (_BYTES_REMEDY, "the original bytes"),
    Cause.KEYS: ("declare the key and its type, and use no two keys that have the same text in JSON", "that key"),
    Cause.ALIAS: ("set validate_by_name=True in the model's config", "that field"),
    Cause.OMITTED: ("make the model's serializer write it, or declare it with exclude=True", "that field"),
}
"""The remedy for each cause of a difference, and the loss that ``exact=False`` would accept."""
_GENERAL_ADVICE = "make its validators and serializers leave a valid value unchanged", "the value that it has now"


class JsonCodec(Generic[T]):
    """Converts between the values of one type and JSON.

    Args:
        value_type: The type of the values.
        exact: Whether to refuse a value that would come back different, and to warn about a masked secret. A value that
            the type's own code normalises is stored in its normal form, which is logged if a hook has made it.

    Raises:
        ConfigError: The type needs pydantic, which is not installed.
    """

    def __init__(self, value_type: Any, exact: bool = True) -> None:
        # A union of many classes would bury the rest of a message.
        self._name = value_type.__name__ if isinstance(value_type, type) else _MODULES.sub("", str(value_type))
        self._exact = exact
        self._json: _PlainJson | PydanticJson
        self._hooks: Hooks | None = None
        if value_type in _PLAIN_TYPES:
            self._json = _PlainJson(value_type)
        else:
            try:
                self._json = PydanticJson(value_type)
            except ImportError:
                raise ConfigError(f"the type {self._name} needs pydantic; run: pip install pydantic") from None
            self._hooks = Hooks(self._json)

    def encode(self, key: object, value: T, previous: Sequence[bytes] = ()) -> bytes:
        """Return a value's JSON. Raise :class:`InvalidValue` with ``key`` unless the value can be read again.

        ``previous`` has the stored values from which ``modify`` has made the value.
        """
        stored = b""
        try:
            value = self._json.prepare(value)
            stored = self._json.dump(value)
            loaded = self._json.load(stored)
            if not self._exact and _loses_float(value, stored):
                raise ValueError(_FLOAT_REMEDY)
        except Exception as error:
            self._json.check_type()
            problem = f"the new value is not a valid {self._name}, and was not stored: {_describe(error)}"
            if _FLOAT_REMEDY not in problem and ("Out of range float" in problem or _loses_float(value, stored)):
                problem += f"; {_FLOAT_REMEDY}"
            if "invalid utf-8" in problem or "type bytes is not JSON" in problem:
                problem += f"; to store binary data, use a model or a dataclass, and {_BYTES_REMEDY}"
            raise InvalidValue(key, problem) from error
        if not (self._exact and (differences := self._json.differences(value, loaded, stored))):
            return stored
        if changes := [each for each in differences if each.cause is not Cause.SECRET]:
            if losses := self._json.losses(value, loaded, stored, changes):
                raise self._refusal(key, losses[0])
            stored = self._json.dump(loaded)
            if self._hooks:
                self._hooks.report_put(value, loaded, changes, previous)
        # Python remembers the text of each warning, so the text must not vary with indexes and keys.
        secrets = (each.path for each in differences if each.cause is Cause.SECRET)
        for path in dict.fromkeys(tuple("[...]" if step[0] == "[" else step for step in each) for each in secrets):
            warn_caller(
                f"{self._part(path)} is a secret, so it is stored as asterisks and cannot be read again; give it a "
                "field_serializer that returns get_secret_value(), or pass exact=False if the secret may be lost"
            )
        return stored

    def decode(self, key: object, stored: bytes, hidden: list[Hidden] | None = None) -> T:
        """Return the value that ``stored`` holds, or raise :class:`InvalidValue` with ``key``.

        ``hidden`` receives the stored fields that the value does not show, for :meth:`keep_hidden`.
        """
        try:
            value: T = self._json.load(stored)
        except Exception as error:
            self._json.check_type()
            raise InvalidValue(key, f"the stored value is not a valid {self._name}: {_describe(error)}") from error
        if self._hooks:
            self._hooks.check_read(value, stored, hidden, reports=self._exact)
        return value

    def keep_hidden(self, value: T, stored: bytes, hidden: list[Hidden]) -> bytes:
        """Return ``stored``, the JSON of a modified value, with the fields that :meth:`decode` has hidden."""
        return self._hooks.keep_hidden(value, stored, hidden) if self._hooks else stored

    def _refusal(self, key: object, loss: Difference) -> InvalidValue:
        old, new = type(loss.original).__name__, type(loss.loaded).__name__
        change = f"as {new} instead of {old}" if loss.cause in (Cause.CLASS, Cause.TYPE) else "different"
        # An inexact codec refuses an infinity too.
        remedy = _FLOAT_REMEDY
        if loss.cause is not Cause.FLOAT:
            remedy = "{}, or pass exact=False to store it and lose {}".format(*_ADVICE.get(loss.cause, _GENERAL_ADVICE))
        return InvalidValue(
            key, f"the new value was not stored, because {self._part(loss.path)} would come back {change}; {remedy}"
        )

    def _part(self, path: tuple[str, ...]) -> str:
        return f"the field {''.join(path).removeprefix('.')} of {self._name}" if path else "it"


class _PlainJson:
    """The JSON of a type that needs no pydantic."""

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._comparison = Comparison(Schema({"type": "any"}))

    def check_type(self) -> None:
        pass

    def prepare(self, value: T) -> T:
        return value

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

    def losses(self, _value: object, _loaded: object, _stored: bytes, changes: list[Difference]) -> list[Difference]:
        return changes


def _describe(error: Exception) -> str:
    """Name the class of an unusual error, because the text of a ``KeyError`` is only the key."""
    return str(error) if isinstance(error, TypeError | ValueError) else f"{type(error).__name__}: {error}"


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
