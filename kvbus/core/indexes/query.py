"""A query of an index, and the range of positions that it reads. Source: PROTOCOL.md, "Indexes"."""

from typing import NamedTuple

from kvbus.core.indexes.definition import Definition, Field
from kvbus.core.indexes.encoding import (
    AFTER_VALUES,
    KINDS,
    MISFIT,
    NULL,
    ORDERED_TEXT_BYTES,
    VALUE,
    parse,
    utf8,
)
from kvbus.errors import BadRequest

COLLECTION_KEYS = "collection_keys"
"""The name of a scan's field and of its feature."""


class IndexQuery(NamedTuple):
    """The field ``index`` of a scan. Each value is JSON, as it would appear in a record.

    Attributes:
        id: The id of the index's definition.
        equal: The values of the first fields.
        start: The inclusive lower bound of the next field.
        end: Its exclusive upper bound.
        is_count: Whether the records are only counted.
        only_misfits: Whether only the records match in which a field is a misfit.
        only_collection_keys: Whether the keys that no collection writes are omitted.
    """

    id: str
    equal: tuple[bytes, ...] = ()
    start: bytes | None = None
    end: bytes | None = None
    is_count: bool = False
    only_misfits: bool = False
    only_collection_keys: bool = False


def position_range(definition: Definition, prefix: bytes, query: IndexQuery) -> tuple[bytes, bytes]:
    """Return the inclusive start and the exclusive end of the positions that match. ``prefix`` may name a tag.

    Raises:
        BadRequest: The query does not fit the definition.
    """
    fields, has_bounds = definition.fields, query.start is not None or query.end is not None
    if len(query.equal) + has_bounds > len(fields):
        names = ", ".join(field.name for field in fields)
        raise BadRequest(f"the query has more values and bounds than the index has fields ({names}); omit the last")
    head = _tag(definition, prefix, is_needed=has_bounds or bool(query.equal))
    head += b"".join(map(_encoded, fields, query.equal))
    if not has_bounds:
        return head, head + AFTER_VALUES
    field = fields[len(query.equal)]
    low = VALUE if query.start is None else _bound(field, query.start)
    return head + low, head + (AFTER_VALUES if query.end is None else _bound(field, query.end))


def _tag(definition: Definition, prefix: bytes, *, is_needed: bool) -> bytes:
    if prefix == definition.prefix and not (definition.per_tag and is_needed):
        return b""
    tag, brace, rest = prefix.removeprefix(definition.prefix).partition(b"}")
    if definition.per_tag and prefix.startswith(definition.prefix) and brace and not rest:
        return definition.tag(tag + brace)
    expected = definition.prefix.decode(errors="replace") + "TAG}" * definition.per_tag
    raise BadRequest(f"a query of this index needs the prefix {expected}")


def _encoded(field: Field, value: bytes) -> bytes:
    if (encoded := KINDS[field.kind](parse(value))) == MISFIT:
        shown = value[:64].decode(errors="replace")
        raise BadRequest(f"the field {field.name} has the kind {field.kind}, and {shown} is no JSON of that kind")
    return encoded


def _bound(field: Field, value: bytes) -> bytes:
    if (encoded := _encoded(field, value)) == NULL:
        raise BadRequest(f"a bound of the field {field.name} cannot be null; omit the bound")
    if field.kind == "text" and len(utf8(str(parse(value)))) > ORDERED_TEXT_BYTES:
        raise BadRequest(
            f"an index orders text by its first {ORDERED_TEXT_BYTES} bytes; shorten the bound to that size"
        )
    return encoded
