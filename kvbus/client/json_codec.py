"""Typed values as JSON. Only the types that are not plain JSON need pydantic."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from functools import partial
from math import isfinite
from typing import Any, Generic, TypeVar, cast

from kvbus.client.failures import InvalidValue
from kvbus.errors import ConfigError

T = TypeVar("T")
_PLAIN_TYPES: tuple[object, ...] = (object, dict, list, str, int, bool)


class JsonCodec(Generic[T]):
    """Converts between the values of one type and JSON.

    Raises:
        ConfigError: The type needs pydantic, which is not installed.
    """

    def __init__(self, value_type: Any) -> None:
        self._name = value_type.__name__ if isinstance(value_type, type) else str(value_type)
        self._dump: Callable[[Any], bytes]
        self._load: Callable[[bytes], T]
        if value_type in _PLAIN_TYPES:
            self._dump, self._load = _dump, partial(_load, value_type)
        else:
            try:
                from pydantic import TypeAdapter
            except ImportError:
                raise ConfigError(f"the type {self._name} needs pydantic; run: pip install pydantic") from None
            adapter = TypeAdapter[T](cast("Any", value_type))
            self._dump = partial(adapter.dump_json, by_alias=False, round_trip=True, warnings="error")
            self._load = partial(adapter.validate_json, by_name=True)

    def encode(self, key: object, value: T) -> bytes:
        """Return a value's JSON. Raise :class:`InvalidValue` with ``key`` unless that JSON can be read again."""
        try:
            stored = self._dump(value)
            self._load(stored)
            if b"null" in stored and _has_lost_float(value, json.loads(stored)):
                raise ValueError("JSON has no infinity or NaN; use None, or set the model's ser_json_inf_nan")
        except (TypeError, ValueError) as error:
            raise InvalidValue(
                key, f"the new value is not a valid {self._name}, and was not stored: {error}"
            ) from error
        return stored

    def decode(self, key: object, stored: bytes) -> T:
        """Return the value that ``stored`` holds, or raise :class:`InvalidValue` with ``key``."""
        try:
            return self._load(stored)
        except (TypeError, ValueError) as error:
            raise InvalidValue(key, f"the stored value is not a valid {self._name}: {error}") from error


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


def _dump(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


def _load(kind: type, stored: bytes) -> Any:
    value: object = json.loads(stored)
    if kind not in (object, type(value)):
        raise TypeError(f"found {type(value).__name__}")
    return value
