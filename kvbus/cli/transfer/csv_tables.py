"""Tables of records, as spreadsheets read and write them: CSV with any separator, whose header names the columns."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from io import StringIO
from itertools import zip_longest
from typing import NamedTuple

from kvbus.cli.transfer.records import KNOWN, BadRecord, Record, decoder, fields_of, own_name, record_of
from kvbus.errors import ConfigError

Entry = tuple[int, Record | BadRecord]
"""The number of a line, and the record that begins there or what is wrong with it."""

_SEPARATORS = ",;\t|"
_MOST_CELL_CHARACTERS = 16 << 20
_LEFT_OUT = "…"
"""Stands for the field of a column that is not to be read."""
_IN_PLACE_OF = {"key": ("key", "key_b64"), "value": ("value", "value_b64", "siblings")}
_SHORTENED = re.compile(r"\d([.,]\d+)?E\+\d+")
_CALCULATED = re.compile(r"[=@+\-\t\r](?!\d+([.,]\d+)?$)")


class Columns(NamedTuple):
    """What the user says of a table: which columns hold keys and values, and whether unknown ones are left out."""

    key: str | None = None
    value: str | None = None
    skips_others: bool = False


class Header(NamedTuple):
    """The line that names a table's columns."""

    line: int
    titles: Sequence[str]
    fields: Sequence[str]
    separator: str


def header_in(number: int, line: str, columns: Columns) -> Header | None:
    """Return the header that this line is, or None: a title may stand above it."""
    csv.field_size_limit(_MOST_CELL_CHARACTERS)
    for separator in _SEPARATORS:
        try:
            titles = next(csv.reader([line], delimiter=separator), list[str]())
        except csv.Error:
            return None
        fields = _fields(titles, columns)
        if "key" in fields or "key_b64" in fields:
            return Header(number, titles, fields, separator)
    return None


def _fields(titles: Sequence[str], columns: Columns) -> list[str]:
    """Return the field that each column holds; a title that is none stays as it is."""
    fields = [own_name(title) for title in titles]
    for field, wanted in (("key", columns.key), ("value", columns.value)):
        if wanted is None:
            continue
        places = [place for place, title in enumerate(titles) if title.strip() == wanted.strip()]
        places = places or [place for place, title in enumerate(titles) if own_name(title) == own_name(wanted)]
        # Whatever else has such a name is another column.
        fields = [f"{name} " if name in _IN_PLACE_OF[field] else name for name in fields]
        for place in places:
            fields[place] = field
    return fields


def rows(header: Header, columns: Columns, lines: Iterable[str]) -> Iterator[Entry]:
    """Yield the records under a header.

    Raises:
        ConfigError: its columns are not those of records.
    """
    fields = _known_fields(header, columns)
    is_spaced = all(title.startswith(" ") for title in header.titles[1:])
    cells_of = csv.reader(lines, delimiter=header.separator, skipinitialspace=is_spaced, strict=True)
    while True:
        number = header.line + cells_of.line_num + 1
        try:
            cells = next(cells_of)
            if any(map(str.strip, cells)):
                yield number, _row(fields, cells)
        except StopIteration:
            return
        except BadRecord as error:
            yield number, error
        except csv.Error as error:
            if "end of data" in str(error):
                yield number, BadRecord("a quote is opened here and never closed; close it, or get the whole file")
            else:
                yield number, BadRecord(f"no row of a table ({error}); a quote in a cell is written twice")


def _known_fields(header: Header, columns: Columns) -> list[str]:
    fields: list[str] = []
    for title, field in zip(header.titles, header.fields, strict=True):
        if field in fields and field in KNOWN:
            raise ConfigError(f"the table has two columns for the {field}; rename one, or leave it out")
        if not field or field in KNOWN:
            fields.append(field)
        elif columns.skips_others:
            fields.append(_LEFT_OUT)
        else:
            raise ConfigError(
                f"the table has a column {title.strip()!r}; the columns are key, value and, if need be, ttl_ms; "
                "--key and --value name others, and --skip-others leaves out the rest"
            )
    if not {"value", "value_b64", "siblings"} & set(fields):
        wanted = "value; its first line is key,value" if columns.value is None else repr(columns.value)
        named = ", ".join(title.strip() for title in header.titles)
        raise ConfigError(f"the table has no column {wanted}, and --value names another one of: {named}")
    return fields


def _row(fields: Sequence[str], cells: Sequence[str]) -> Record:
    found: dict[str, object] = {}
    for field, cell in zip_longest(fields, cells):
        if field == _LEFT_OUT:
            continue
        if cell and not field:
            raise BadRecord(f"{cell[:40]!r} stands under no column; quote a cell that has the separator in it")
        if cell or (cell is not None and field in ("key", "value")):
            found[field] = cell
    for field, others in _IN_PLACE_OF.items():
        if found.get(field) == "" and any(found.get(other) for other in others):
            del found[field]
    if "siblings" in found:
        try:
            found["siblings"] = decoder.decode(str(found["siblings"]))
        except (ValueError, RecursionError) as error:
            raise BadRecord("siblings are written as JSON") from error
    elif "value" not in found and "value_b64" not in found:
        raise BadRecord("the row has no value; end it with the separator where the value is empty")
    if _SHORTENED.fullmatch(key := str(found.get("key"))):
        raise BadRecord(f"key {key} is a number that a spreadsheet has shortened; format its column as text there")
    return record_of(found)


def table_rows(fields: Sequence[str], records: Iterable[Record]) -> str:
    """Return lines of a table with these columns, which :func:`rows` reads as these records."""
    text = StringIO(newline="")
    writer = csv.DictWriter(text, fields)
    for record in records:
        row = fields_of(record, _is_kept)
        if "siblings" in row:
            row["siblings"] = json.dumps(row["siblings"], ensure_ascii=False)
        writer.writerow(row)
    return text.getvalue()


def _is_kept(text: str) -> bool:
    """Say whether a spreadsheet shows a text as it is, and a reader sees that there is one."""
    return not text or not (text.isspace() or _CALCULATED.match(text) or _SHORTENED.fullmatch(text))
