"""Detection and parsing of the input formats: JSON lines, a JSON array or object, and CSV with a header."""

import json
import re
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice, takewhile, tee
from typing import TextIO, cast

from kvbus.errors import ConfigError
from kvbus.transfer.csv_tables import TITLE_ROWS, Columns, Entry, find_header, rows
from kvbus.transfer.documents import record_of_document
from kvbus.transfer.etcd_consul import EmptyValues, Exporter, Note, exported, exporter_of
from kvbus.transfer.records import (
    COLLECTION_FIELDS,
    FIELDS,
    KNOWN,
    RECORD_START,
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

MAX_LINE_CHARACTERS = 64 << 20
MAX_DOCUMENT_CHARACTERS = 512 << 20
"""The limit for an array, a map of keys or an export, which is read at once and may be a single line."""
UNREADABLE = (EOFError, OSError, UnicodeError, zlib.error)
"""The errors with which reading a corrupt file ends."""
_EXAMPLE = '{"key": "…", "value": …}'
_ANY_TABLE = Columns()
_BINARY_FORMATS = {
    r"(REDIS[0-9]{4}|VALKEY[0-9]{3})[^\t-~]": (
        "it is an RDB file of Redis; start a server on it with redis-server --dir DIR --dbfilename NAME, "
        "and run: kvbus load redis://HOST:PORT/DB --ks KEYSPACE"
    ),
    # The header of the first page of a bbolt database: page 0, which is a meta page.
    r"\x00{8}\x04\x00{7}": (
        "it is a snapshot of etcd; restore it with etcdutl snapshot restore, start etcd on the result, "
        'and load the output of: etcdctl get --prefix "" -w json'
    ),
}
_DYNAMODB_BATCH = re.compile(r'\s*(\{\s*"[\w.:/-]+"\s*:\s*){1,2}\[\s*\{\s*"(Put|Delete)Request"')
_FLAGS = re.compile(r'"(?:flags|Flags|FLAGS)"')
_BETWEEN = re.compile(r"[\s,\[\]]*")


def bounded_lines(text: TextIO) -> Iterator[str]:
    """Yield the lines of a file for :func:`entries`. An oversized line comes in several parts."""
    return iter(partial(text.readline, MAX_LINE_CHARACTERS), "")


def _is_cut(text: str) -> bool:
    """Return whether this is a part of a line, and not its end."""
    return len(text) >= MAX_LINE_CHARACTERS and not text.endswith("\n")


def _numbered(source: Iterable[str]) -> Iterator[Line]:
    number = 1
    for text in source:
        yield number, text
        number += not _is_cut(text)


def _too_long() -> str:
    return f"the line exceeds {MAX_LINE_CHARACTERS:,} characters"


def entries(
    source: Iterable[str], columns: Columns = _ANY_TABLE, note: Note = lambda _: None, *, empty_values: bool = False
) -> Iterator[Entry]:
    """Detect the file's format and yield its entries. ``note`` receives notices for the user.

    If ``empty_values`` is true, an etcd export without values yields empty values instead of an error.

    Raises:
        ConfigError: The format is not recognised.
    """
    lines = _numbered(source)
    number = 0
    try:
        for number, record in _entries(lines, columns, note):
            if empty_values and isinstance(record, EmptyValues):
                yield from ((number, each) for each in record.records)
            else:
                yield number, record
    except UNREADABLE as error:
        yield number + 1, BadRecord(f"the file is corrupt from this line on ({error})")
    except MemoryError:
        yield number + 1, BadRecord(f"the rest of the file does not fit into memory; write {_EXAMPLE} on each line")


def _entries(lines: Iterator[Line], columns: Columns, note: Note) -> Iterator[Entry]:
    """Choose a parser based on the first two non-empty lines."""
    head: list[Line] = []
    first_lines: list[str] = []
    for line in lines:
        for pattern, advice in () if head else _BINARY_FORMATS.items():
            if re.match(pattern, line[1]):
                raise ConfigError(advice)
        head.append(line)
        if text := line[1].strip():
            first_lines.append(text)
            if len(first_lines) == 2 or _is_cut(line[1]):
                break
    if not first_lines:
        return iter(())
    lines = chain(head, lines)
    if first_lines[0][0] not in "[{":
        return _table(lines, columns, note)
    if columns != _ANY_TABLE and columns.key is None:
        raise ConfigError("the file is JSON, so --value and --skip-others need --key; name the field of the keys")
    if len(first_lines) == 1 and _is_cut(head[-1][1]):
        is_document = columns.key is None and not RECORD_START(first_lines[0])
    else:
        is_document = first_lines[0][0] == "{" and _is_single_document(first_lines)
    if first_lines[0][0] == "[" or is_document:
        return _document(_whole_text(lines), columns, note)
    return _json_lines(lines, columns, note)


def _whole_text(lines: Iterable[Line]) -> str:
    parts: list[str] = []
    size = 0
    for number, line in lines:
        if (size := size + len(line)) > MAX_DOCUMENT_CHARACTERS:
            raise ConfigError(
                f"the JSON document exceeds {MAX_DOCUMENT_CHARACTERS:,} characters in line {number}; "
                "split it, or write one record on each line"
            )
        parts.append(line)
    return "".join(parts)


def _is_single_document(first_lines: Sequence[str]) -> bool:
    """Return True if the file's first JSON object is its only object, or if that object spans several lines."""
    if len(first_lines) == 1:
        return True
    try:
        decoder.decode(first_lines[0])
    except ValueError, RecursionError:
        return first_lines[1][0] != "{"
    return False


def _json_lines(lines: Iterable[Line], columns: Columns, note: Note) -> Iterator[Entry]:
    objects, oversized = _Objects(columns, note), 0
    for number, line in lines:
        if number != oversized and _is_cut(line):
            oversized = number
            yield number, BadRecord(f"{_too_long()}; store less in one record")
        if number == oversized or line.isspace():
            continue
        try:
            for record in objects.records(decoder.decode(line)):
                yield number, record
        except (ValueError, RecursionError) as error:
            yield number, _problem(error)


def _document(text: str, columns: Columns, note: Note) -> Iterator[Entry]:
    """Yield the records of a JSON array, or of consecutive objects that may span several lines.

    If the file is a single object, that object may instead map keys to values.
    """
    number, counted, at = 1, 0, 0
    objects = _Objects(columns, note)
    if columns.key is None and _has_consul_entry(text):
        objects.exporter = "Consul"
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
            _refuse_dynamodb(text, decoded)
            if not is_alone:
                raise ConfigError(
                    f"line {number} begins an object that is not a record, and more data follows it; "
                    'write {"key": "…", "value": …} for each record, or a single object that maps keys to values'
                )
            yield from ((number, _pair(key, value)) for key, value in pairs)
            return
        is_first = False
        try:
            for record in objects.records(decoded):
                yield number, record
        except BadRecord as error:
            yield number, (_ambiguity(decoded) if is_alone and not is_array else None) or error
    if is_array and not text.rstrip().endswith("]"):
        yield number, BadRecord("the array is not closed; the file may be truncated")


def _has_consul_entry(text: str) -> bool:
    """Return whether any object of a document is an entry of Consul. Its first entries may omit their flags."""
    at = 0 if _FLAGS.search(text) else len(text)
    with suppress(ValueError, RecursionError):
        while (at := cast("re.Match[str]", _BETWEEN.match(text, at)).end()) < len(text):
            decoded, at = decoder.raw_decode(text, at)
            if exporter_of(decoded) == "Consul":
                return True
    return False


def _refuse_dynamodb(text: str, names: Collection[str]) -> None:
    """Refuse the files of DynamoDB's command line, which would otherwise pass for a map with a few large values."""
    if _DYNAMODB_BATCH.match(text):
        command, items = "batch-write-item", ".. | .PutRequest?.Item // empty"
    elif "Items" in names and "ScannedCount" in names:
        command, items = "scan or query", ".Items[]"
    else:
        return
    raise ConfigError(
        f"it is a file of DynamoDB's {command}; with the name of the key attribute as ID, "
        f"load the output of: jq -c '{items} | {{key: .ID[], value: .}}' FILE"
    )


def _whole_lines(lines: Iterable[Line]) -> Iterator[str]:
    for _, line in lines:
        if _is_cut(line):
            # The line may end inside a quoted cell, so the start of the next row is unknown.
            raise BadRecord(f"{_too_long()}; nothing after it was read")
        yield line


def _table(lines: Iterator[Line], columns: Columns, note: Note) -> Iterator[Entry]:
    lines, searched = tee(lines)
    header = find_header(takewhile(lambda text: not _is_cut(text), (text for _, text in searched)), columns)
    titles: list[Line] = []
    for number, line in islice(lines, header.first_line - 1 if header else TITLE_ROWS):
        if line.lstrip().startswith("{"):
            return _json_lines(chain(titles, [(number, line)], lines), columns, note)
        if _is_cut(line):
            raise ConfigError(f"line {number}: {_too_long()}; load JSON lines or CSV")
        titles.append((number, line))
    if header:
        return rows(header, columns, _whole_lines(islice(lines, header.last_line - len(titles), None)))
    try:
        for _, line in titles:
            utf8(line)
    except BadRecord as error:
        raise ConfigError(str(error)) from error
    if columns.key is not None:
        raise ConfigError(f"no column is called {columns.key!r}; line {titles[0][0]} is: {titles[0][1].strip()[:100]}")
    raise ConfigError(
        f"line {titles[0][0]} is neither JSON nor a CSV header; write {_EXAMPLE} on each line, "
        "or use CSV with the header key,value and no unclosed quote above it; --key and --value select other columns"
    )


class _Objects:
    """Reads the JSON objects of one file. They all encode their values alike, so the first one decides how.

    Attributes:
        exporter: The program that has written the file with Base64 values, or None if it holds plain records.
    """

    def __init__(self, columns: Columns, note: Note) -> None:
        self._columns, self._note = columns, note
        self.exporter: Exporter | None = None
        self._has_plain_records = False

    def records(self, decoded: object) -> Iterable[Record | BadRecord]:
        """Return the single record that an object describes, or all records in an etcd or Consul object."""
        if self._columns.key is not None:
            return [record_of_document(decoded, self._columns.key, self._columns.value)]
        if not isinstance(decoded, dict):
            raise BadRecord(f"write {_EXAMPLE}")
        fields = cast("dict[str, object]", decoded)
        exporter = self.exporter or (None if fields.keys() <= KNOWN else exporter_of(fields))
        if exporter is None:
            record = record_of(fields)
            self._has_plain_records = True
            return [record]
        if self._has_plain_records:
            raise BadRecord(
                f"this entry is from {exporter} and has Base64 values, but the earlier ones were stored as plain text; "
                "give all entries the same fields, and load the file again"
            )
        self.exporter = exporter
        return exported(fields, exporter, self._note)


def _pairs(decoded: object) -> Iterable[tuple[str, object]]:
    """Return the items of an object that maps keys to values, or nothing if the object is a record."""
    if not isinstance(decoded, dict):
        return ()
    members = cast("Mapping[str, object]", decoded)
    is_record = any(normalise_name(name) in FIELDS for name in members) or exporter_of(members) is not None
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
