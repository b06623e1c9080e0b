"""The functions ``cjson.encode`` and ``cjson.decode``.

Source: Valkey 8.0.1, ``deps/lua/src/lua_cjson.c``.
"""

import json
from collections.abc import Mapping
from math import isfinite
from typing import cast

from kvbus.gateway.redis.scripts.lua import State, Table, lua_type

# An array may have gaps unless it is longer than _SAFE_LENGTH and less than half of it is filled.
_SAFE_LENGTH, _SPARSE_RATIO = 10, 2
_TOO_DEEP = "Found too many nested data structures"


class JsonError(Exception):
    """A value cannot be encoded or decoded. The argument is the message for the script."""


def encode_json(value: object, max_depth: float, allows_invalid_numbers: bool) -> bytes:
    def number(value: float) -> str:
        if not (allows_invalid_numbers or isfinite(value)):
            raise JsonError("Cannot serialise number: must not be NaN or Inf")
        return f"{value:.14g}"

    def name(key: object) -> str:
        if type(key) is bytes:
            return _quoted(key)
        if type(key) is int or type(key) is float:
            return f'"{number(key)}"'
        raise JsonError(f"Cannot serialise {lua_type(key) or 'boolean'}: table key must be a number or string")

    def text(value: object, depth: int) -> str:
        if type(value) is bytes:
            return _quoted(value)
        if type(value) is bool:
            return "true" if value else "false"
        if type(value) is int or type(value) is float:
            return number(value)
        # The only userdata that a script can have is cjson.null.
        if value is None or lua_type(value) == "userdata":
            return "null"
        if lua_type(value) != "table":
            raise JsonError(f"Cannot serialise {lua_type(value)}: type not supported")
        if depth > max_depth:
            raise JsonError(f"Cannot serialise, excessive nesting ({depth})")
        items = list(cast("Table", value).items())
        if length := _array_length([key for key, _ in items]):
            elements = dict(items)
            return "[" + ",".join([text(elements.get(index + 1), depth + 1) for index in range(length)]) + "]"
        return "{" + ",".join([f"{name(key)}:{text(item, depth + 1)}" for key, item in items]) + "}"

    try:
        return text(value, 1).encode("latin-1")
    except RecursionError:
        raise JsonError("Cannot serialise, excessive nesting") from None


def decode_json(state: State, text: bytes, max_depth: float, null: object) -> object:
    try:
        value = json.loads(text.decode(errors="surrogateescape"), parse_int=float, strict=False)
        return _to_lua(state, value, max_depth, null)
    except json.JSONDecodeError as error:
        raise JsonError(f"Invalid JSON: {error.msg} at character {error.pos + 1}") from None
    except UnicodeError:
        raise JsonError("Invalid JSON: a string has an invalid unicode escape code") from None
    except RecursionError:
        raise JsonError(_TOO_DEEP) from None


def _to_lua(state: State, value: object, levels_left: float, null: object) -> object:
    if isinstance(value, str):
        return _bytes(value)
    if not isinstance(value, list | dict):
        return null if value is None else value
    if levels_left < 1:
        raise JsonError(_TOO_DEEP)
    if isinstance(value, list):
        return state.table([_to_lua(state, item, levels_left - 1, null) for item in cast("list[object]", value)])
    fields = cast("Mapping[str, object]", value)
    return state.table({_bytes(name): _to_lua(state, item, levels_left - 1, null) for name, item in fields.items()})


def _bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _quoted(text: bytes) -> str:
    """Quote a string without interpreting its bytes, each of which becomes one character."""
    return json.dumps(text.decode("latin-1"), ensure_ascii=False).replace("/", "\\/").replace("\x7f", "\\u007f")


def _array_length(keys: list[object]) -> int:
    """Return the length of the array that a table with these keys stands for, or 0 if it is an object."""
    indexes = [key for key in keys if type(key) is int and key >= 1]
    if len(indexes) != len(keys):
        return 0
    length = max(indexes, default=0)
    if length > max(_SAFE_LENGTH, _SPARSE_RATIO * len(keys)):
        raise JsonError("Cannot serialise table: excessively sparse array")
    return length
