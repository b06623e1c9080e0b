"""Detection and parsing of the input formats: JSON lines, a JSON array or object, and CSV with a header."""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import cast

from kvbus.errors import ConfigError
from kvbus.transfer.csv_tables import Columns, Entry, header_in, rows
from kvbus.transfer.documents import record_of_document
from kvbus.transfer.etcd_consul import EmptyValues, Note, exported
from kvbus.transfer.records import (
    COLLECTION_FIELDS,
    FIELDS,
    KNOWN,
    BadRecord,
    Record,
    decoder,
    key_of,
    normalise_name,
    record_of,
    utf8,
    version_of,
)

Line = tuple[int, str]

_TITLE_LINES = 10
"""The number of lines that are searched for a CSV header."""
_EXAMPLE = '{"key": "…", "value": …}'
_ANY_TABLE = Columns()
_RDB_HEADER = re.compile(r"(REDIS[0-9]{4}|VALKEY[0-9]{3})[^\t-~]")
_BETWEEN = re.compile(r"[\s,\[\]]*")


def entries(
    source: Iterable[str], columns: Columns = _ANY_TABLE, note: Note = lambda _: None, *, empty_values: bool = False
) -> Iterator[Entry]:
    """Detect the file's format and yield its entries. ``note`` receives notices for the user.

    If ``empty_values`` is true, an etcd export without values yields empty values instead of an error.

    Raises:
        ConfigError: The format is not recognised.
    """
    lines = enumerate(source, 1)
    number = 0
    try:
        for number, record in _entries(lines, columns, note):
            if empty_values and isinstance(record, EmptyValues):
                yield from ((number, each) for each in record.records)
            else:
                yield number, record
    except (EOFError, OSError, UnicodeError, zlib.error) as error:
        yield number + 1, BadRecord(f"the file is corrupt from this line on ({error})")
    except MemoryError:
        # An array, a map of keys and an export are valid at any size, so their items cannot be limited.
        yield number + 1, BadRecord(f"the rest of the file does not fit into memory; write {_EXAMPLE} on each line")


def _entries(lines: Iterator[Line], columns: Columns, note: Note) -> Iterator[Entry]:
    """Choose a parser based on the first two non-empty lines."""
    head: list[Line] = []
    first_lines: list[str] = []
    for line in lines:
        if not head and _RDB_HEADER.match(line[1]):
            raise ConfigError(
                "it is an RDB file of Redis; start a server on it with redis-server --dir DIR --dbfilename NAME, "
                "and run: kvbus load redis://HOST:PORT/DB --ks KEYSPACE"
            )
        head.append(line)
        if text := line[1].strip():
            first_lines.append(text)
            if len(first_lines) == 2:
                break
    if not first_lines:
        return iter(())
    lines = chain(head, lines)
    if first_lines[0][0] not in "[{":
        return _table(lines, columns, note)
    if columns != _ANY_TABLE and columns.key is None:
        raise ConfigError("the file is JSON, so --value and --skip-others need --key; name the field of the keys")
    if first_lines[0][0] == "[" or _is_single_document(first_lines):
        return _document("".join(text for _, text in lines), columns, note)
    return _json_lines(lines, columns, note)


def _is_single_document(first_lines: Sequence[str]) -> bool:
    """Return True if the file's first JSON object is its only object, or if that object spans several lines."""
    if len(first_lines) == 1:
        return True
    try:
        decoder.decode(first_lines[0])
    except (ValueError, RecursionError):
        return first_lines[1][0] != "{"
    return False


def _json_lines(lines: Iterable[Line], columns: Columns, note: Note) -> Iterator[Entry]:
    for number, line in lines:
        if line.isspace():
            continue
        try:
            for record in _records(decoder.decode(line), columns, note):
                yield number, record
        except (ValueError, RecursionError) as error:
            yield number, _problem(error)


def _document(text: str, columns: Columns, note: Note) -> Iterator[Entry]:
    """Yield the records of a JSON array, or of consecutive objects that may span several lines.

    If the file is a single object, that object may instead map keys to values.
    """
    number, counted, at = 1, 0, 0
    # With a field for the keys, every object is one record.
    is_first = columns.key is None
    is_array = text.lstrip().startswith("[")
    while (at := cast("re.Match[str]", _BETWEEN.match(text, at)).end()) < len(text):
        number, counted = number + text.count("\n", counted, at), at
        try:
            decoded, at = decoder.raw_decode(text, at)
        except (ValueError, RecursionError) as error:
            yield number, BadRecord(f"{_problem(error)}; nothing after it was read")
            return
        is_alone = is_first and cast("re.Match[str]", _BETWEEN.match(text, at)).end() == len(text)
        if not is_array and is_first and (pairs := _pairs(decoded)):
            if not is_alone:
                raise ConfigError(
                    f"line {number} begins an object that is not a record, and more data follows it; "
                    'write {"key": "…", "value": …} for each record, or a single object that maps keys to values'
                )
            yield from ((number, _pair(key, value)) for key, value in pairs)
            return
        is_first = False
        try:
            for record in _records(decoded, columns, note):
                yield number, record
        except BadRecord as error:
            yield number, (_ambiguity(decoded) if is_alone and not is_array else None) or error
    if is_array and not text.rstrip().endswith("]"):
        yield number, BadRecord("the array is not closed; the file may be truncated")


def _table(lines: Iterator[Line], columns: Columns, note: Note) -> Iterator[Entry]:
    titles: list[Line] = []
    for number, line in lines:
        if line.lstrip().startswith("{"):
            return _json_lines(chain(titles, [(number, line)], lines), columns, note)
        if header := header_in(number, line, columns):
            return rows(header, columns, (text for _, text in lines))
        titles.append((number, line))
        if len(titles) == _TITLE_LINES:
            break
    try:
        for _, line in titles:
            utf8(line)
    except BadRecord as error:
        raise ConfigError(str(error)) from error
    if columns.key is not None:
        raise ConfigError(f"no column is called {columns.key!r}; line {titles[0][0]} is: {titles[0][1].strip()[:100]}")
    raise ConfigError(
        f"line {titles[0][0]} is neither JSON nor a CSV header; write {_EXAMPLE} on each line, "
        "or use CSV with the header key,value; --key and --value select other columns"
    )


def _records(decoded: object, columns: Columns, note: Note) -> Iterable[Record | BadRecord]:
    """Return the single record that an object describes, or all records in an etcd or Consul object."""
    if columns.key is not None:
        return [record_of_document(decoded, columns.key, columns.value)]
    if not isinstance(decoded, dict):
        raise BadRecord(f"write {_EXAMPLE}")
    fields = cast("dict[str, object]", decoded)
    theirs = None if fields.keys() <= KNOWN else exported(fields, note)
    return [record_of(fields)] if theirs is None else theirs


def _pairs(decoded: object) -> Iterable[tuple[str, object]]:
    """Return the items of an object that maps keys to values, or nothing if the object is a record."""
    if not isinstance(decoded, dict):
        return ()
    members = cast("Mapping[str, object]", decoded)
    is_record = any(normalise_name(name) in FIELDS for name in members) or exported(members, lambda _: None) is not None
    return () if is_record else members.items()


def _ambiguity(decoded: object) -> BadRecord | None:
    """Return an error if an object mixes record fields with other names, and so could be a record or a map."""
    names = list(cast("Mapping[str, object]", decoded)) if isinstance(decoded, dict) else []
    fields = [name for name in names if normalise_name(name) in FIELDS]
    others = [name for name in names if normalise_name(name) not in (*FIELDS, *COLLECTION_FIELDS)]
    if not fields or not others:
        return None
    return BadRecord(
        f"{fields[0]!r} may be a key or the field of a record, which has no field {others[0]!r}; "
        f'write a line {{"key": "…", "value": …}} for each key, or remove {others[0]!r}'
    )


def _pair(key: str, value: object) -> Record | BadRecord:
    try:
        return Record(key_of(key), (version_of(value),))
    except BadRecord as error:
        return error


def _problem(error: Exception) -> BadRecord:
    if isinstance(error, BadRecord):
        return error
    if isinstance(error, json.JSONDecodeError):
        return BadRecord(f"not JSON ({error.msg} at column {error.colno})")
    return BadRecord("nested too deeply")
