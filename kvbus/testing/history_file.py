"""The history file format: JSON Lines with a header, followed by one operation per line.

Source: docs/reference/histories.md, "The file".
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from kvbus.errors import HistoryError
from kvbus.system.text_files import decoded
from kvbus.testing.history import History, Operation

VERSION = 1
_MAX_SECONDS = 1e12
_HEADER_KEY = "kvbus_history"
_REQUIRED = ("client", "op", "key", "start")
_EXAMPLE = '{"client": 1, "op": "get", "key": "k", "start": 0.5}'
_TYPES: Mapping[str, tuple[tuple[type, ...], str]] = {
    "client": ((int,), "a whole number"),
    "op": ((str,), "text"),
    "key": ((str,), "text"),
    "start": ((int, float), "a time in seconds"),
    "end": ((int, float), "a time in seconds"),
    "outcome": ((str,), "text"),
    "value": ((str,), "text"),
    "found": ((list,), "a list of strings"),
    "rev": ((int,), "a whole number"),
    "expected": ((int,), "a whole number"),
    "element": ((str,), "text"),
    "degraded": ((bool,), "true or false"),
    "error": ((str,), "text"),
    "node": ((str,), "text"),
    "final": ((bool,), "true or false"),
}


def write_history(history: History, path: Path) -> None:
    """Write a history as JSON Lines.

    Args:
        history: The history to write.
        path: The file to create or overwrite.

    Raises:
        OSError: The file cannot be written.
    """
    path.write_text("".join(f"{line}\n" for line in history_lines(history)), encoding="utf-8")


def read_history(path: Path) -> History:
    """Read a history from a file.

    Args:
        path: The file to read.

    Returns:
        The history.

    Raises:
        HistoryError: A line is invalid. The message identifies the line and explains the fix.
        OSError: The file cannot be read.
    """
    return parsed_history(path.read_bytes())


def history_lines(history: History) -> Iterator[str]:
    """Serialize a history as JSON Lines.

    Args:
        history: The history to serialize.

    Yields:
        One JSON object for the header, and then one per operation. Unset fields are omitted.
    """
    # ASCII escapes can represent lone surrogates, which often result from decoding binary data.
    yield json.dumps({_HEADER_KEY: VERSION, **history.header})
    for operation in history.operations:
        fields = {name: getattr(operation, name) for name in _TYPES}
        yield json.dumps({name: value for name, value in fields.items() if value is not None and value is not False})


def parsed_history(content: bytes | str) -> History:
    """Parse a history.

    Args:
        content: JSON Lines, or one JSON array of the same objects. Bytes are decoded as UTF-8.

    Returns:
        The history.

    Raises:
        HistoryError: A line or array element is invalid. The message identifies it and explains the fix.
    """
    try:
        text = decoded(content) if isinstance(content, bytes) else content
    except UnicodeError as error:
        raise HistoryError(str(error)) from error
    objects = _array(text) if text.lstrip().startswith("[") else _lines(text)
    _, first = next(objects, ("", None))
    header = dict(cast("Mapping[str, object]", first)) if isinstance(first, dict) else {}
    version = header.pop(_HEADER_KEY, None)
    if type(version) is int and version > VERSION:
        raise HistoryError(f"the file has version {version}, but this kvbus reads version {VERSION}; use a newer kvbus")
    if version != VERSION:
        raise HistoryError(
            f'the header is missing; begin with {{"{_HEADER_KEY}": {VERSION}}} and any metadata of your own'
        )
    return History(tuple(_operations(objects)), header)


def _lines(text: str) -> Iterator[tuple[str, object]]:
    # Split only at line feeds, because a value may contain other characters at which str.splitlines would split.
    for number, line in enumerate(text.split("\n"), 1):
        if line.strip():
            yield f"line {number}", _decoded(line, f"line {number}")


def _array(text: str) -> Iterator[tuple[str, object]]:
    for number, each in enumerate(cast("list[object]", _decoded(text, "the array"))):
        yield f"operation {number}", each


def _decoded(text: str, where: str) -> object:
    try:
        return cast("object", json.loads(text, object_pairs_hook=_object))
    except HistoryError as error:
        raise HistoryError(f"{where}: {error}; keep one of them") from error
    except (ValueError, RecursionError) as error:
        raise HistoryError(f"{where}: not JSON ({error}); write one object per line") from error


def _object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Build a JSON object and reject duplicate fields, because their value would be ambiguous."""
    fields = dict(pairs)
    if len(fields) < len(pairs):
        names = [name for name, _ in pairs]
        raise HistoryError(f"{next(name for name in names if names.count(name) > 1)!r} appears twice")
    return fields


def _operations(objects: Iterable[tuple[str, object]]) -> Iterator[Operation]:
    for where, each in objects:
        try:
            yield _operation(each)
        except HistoryError as error:
            raise HistoryError(f"{where}: {error}") from error


def _operation(item: object) -> Operation:
    if not isinstance(item, dict):
        raise HistoryError("an operation must be an object, as in " + _EXAMPLE)
    fields: dict[str, Any] = {
        name: _coerce_integer(name, value)
        for name, value in cast("dict[str, object]", item).items()
        if value is not None
    }
    for name in _REQUIRED:
        if name not in fields:
            raise HistoryError(f"{name} is missing; an operation needs at least " + _EXAMPLE)
    for name, value in fields.items():
        _check_type(name, value)
    if "found" in fields:
        fields["found"] = tuple(fields["found"])
    return Operation(**fields)


def _coerce_integer(name: str, value: object) -> object:
    """Convert 1.0 to 1 in an integer field. Some tools write floats in integer columns that have missing values."""
    is_whole = isinstance(value, float) and value.is_integer() and name in _TYPES and _TYPES[name][0] == (int,)
    return int(cast("float", value)) if is_whole else value


def _check_type(name: str, value: object) -> None:
    known = _TYPES.get(name)
    if known is None:
        raise HistoryError(f"there is no field {name!r}; the fields are {', '.join(_TYPES)}")
    types, expected = known
    # Python treats bool as a subclass of int, but the file format does not.
    is_right = isinstance(value, types) and isinstance(value, bool) == (bool in types)
    if is_right and isinstance(value, list):
        is_right = all(isinstance(each, str) for each in cast("list[object]", value))
    if is_right and float in types and abs(cast("float", value)) > _MAX_SECONDS:
        is_right = False
    if not is_right:
        raise HistoryError(f"{name} must be {expected}, not {json.dumps(value, ensure_ascii=False)[:80]}")
