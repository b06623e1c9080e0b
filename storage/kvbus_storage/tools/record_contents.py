"""Human-readable descriptions of log records.

Source: FORMATS.md, "Log record".
"""

from collections.abc import Sequence
from typing import NamedTuple

from kvbus.core.keyspace import engine_key_text
from kvbus.ports.engine_tools import Cell
from kvbus_storage.format_error import FormatError
from kvbus_storage.log.format import Kind, LogRecord
from kvbus_storage.log.payload import (
    decode_applied,
    decode_batch,
    decode_entries,
    decode_keys,
    decode_range,
    decode_state,
)
from kvbus_storage.log.references import decode_references

_BOUND_CHARACTERS = 40
_NAMES = {kind.value: kind.name for kind in Kind}


class Contents(NamedTuple):
    """The decoded contents of a log record.

    ``sizes[i]`` is the number of bytes that are stored for ``keys[i]``, or a label such as "purged". ``summary``
    describes the log record in a few words.
    """

    keys: Sequence[bytes]
    sizes: Sequence[Cell]
    summary: str


def kind_name(kind: int) -> str:
    return _NAMES.get(kind, f"kind {kind}")


def contents_of(record: LogRecord) -> Contents:
    """Decode a record's payload.

    Raises:
        FormatError: The payload does not match the record type.
    """
    if record.kind == Kind.RECORD:
        keys, records = decode_batch(record.payload)
        return Contents(keys, list(map(len, records)), _first(keys))
    if record.kind == Kind.APPLIED:
        applied = decode_applied(record.payload)
        keys = applied.batch.keys
        summary = f"group {applied.group} up to {applied.last}: {_first(keys)}"
        return Contents(keys, list(map(len, applied.batch.records)), summary)
    if record.kind == Kind.APPLIED_REFS:
        group, last, keys, references = decode_references(record.payload)
        sizes = [len(each.start) + each.length for each in references]
        return Contents(keys, sizes, f"group {group} up to {last}: {_first(keys)}")
    if record.kind == Kind.PURGE:
        keys = decode_keys(record.payload)
        return Contents(keys, ["purged"] * len(keys), _first(keys))
    if record.kind == Kind.DROP_RANGE:
        return Contents((), (), range_text(*decode_range(record.payload)))
    if record.kind == Kind.RAFT_ENTRY:
        entries = decode_entries(record.payload)
        last, term = entries.first + len(entries.terms) - 1, entries.terms[-1] if entries.terms else 0
        return Contents((), (), f"group {entries.group}, entries {entries.first} to {last}, term {term}")
    if record.kind == Kind.RAFT_STATE:
        state = decode_state(record.payload)
        if state.is_forgotten:
            return Contents((), (), f"group {state.group} is forgotten")
        return Contents((), (), f"group {state.group}, term {state.term}, vote {state.vote}, after {state.offset}")
    if record.kind == Kind.SEAL:
        if record.payload:
            raise FormatError(f"a SEAL is empty, this one has {len(record.payload)} bytes")
        return Contents((), (), "")
    raise FormatError(f"a record of kind {record.kind}: a newer kvbus wrote it; inspect it with that version")


def range_text(start: bytes, end: bytes) -> str:
    """Return a short description of a half-open key range."""
    return f"{engine_key_text(start, _BOUND_CHARACTERS)} up to {engine_key_text(end, _BOUND_CHARACTERS)}"


def _first(keys: Sequence[bytes]) -> str:
    return engine_key_text(keys[0]) if keys else ""
