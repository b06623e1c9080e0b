"""APPLIED_REFS records, which refer to the values in Raft entries instead of logging those values a second time.

A reference names bytes of an entry that is logged earlier in the same segment, so each segment can still be read and
deleted by itself. This module performs no I/O.

Source: FORMATS.md, "References to entries".
"""

from collections.abc import Sequence
from struct import Struct
from typing import NamedTuple

from kvbus_storage.format_error import FormatError
from kvbus_storage.log.format import Kind, LogRecord
from kvbus_storage.log.payload import (
    decode_batch_keys,
    decode_entries,
    encode_applied,
    encode_batch,
)

MIN_REFERENCED_BYTES = 1024
"""A smaller record is logged again, because finding it in its entry costs more than writing it."""
_VERSION = 1
_HEAD = Struct("<BQQ")
_REFERENCE = Struct("<QII")
_COPIED_BYTES = 16
"""The start of a record holds what a mode adds to a value, such as its revision, so no entry contains it."""
_PROBE_BYTES = 32
_MAX_MISSES = 4
"""A record that is not found costs a search of all remaining entries, so the search stops after a few of them."""


class Reference(NamedTuple):
    """A record that consists of ``start`` and of ``length`` bytes at ``offset`` in the entry ``entry_index``."""

    start: bytes
    entry_index: int
    offset: int
    length: int

    def resolve(self, entry: bytes) -> bytes:
        """Return the record, or raise ``FormatError`` if the entry is too short."""
        end = self.offset + self.length
        if end > len(entry):
            raise FormatError(f"a reference exceeds the Raft entry {self.entry_index} or does not follow it")
        return b"".join((self.start, memoryview(entry)[self.offset : end]))


class AppliedRefs(NamedTuple):
    """The payload of an APPLIED_REFS record. It means the same as that of an APPLIED record."""

    group: int
    last: int
    keys: list[bytes]
    references: list[Reference]


def encode_references(
    group: int, last: int, keys: Sequence[bytes], records: Sequence[bytes], first: int, entries: Sequence[bytes]
) -> bytes | None:
    """Encode an APPLIED_REFS payload, or return None if no record occurs in ``entries``, which start at ``first``.

    The engine does not know the format of entries. It looks for each record after the previous one, because a mode
    applies the writes in their order.
    """
    starts, references = list(records), [bytes(_REFERENCE.size)] * len(records)
    number = offset = misses = 0
    for at, record in enumerate(records):
        if len(record) < MIN_REFERENCED_BYTES or misses == _MAX_MISSES:
            continue
        if (found := _find(record, entries, number, offset)) is None:
            misses += 1
            continue
        (number, offset), length = found, len(record) - _COPIED_BYTES
        starts[at], references[at] = record[:_COPIED_BYTES], _REFERENCE.pack(first + number, offset, length)
        offset += length
    if not offset:
        return None
    return b"".join((_HEAD.pack(_VERSION, group, last), encode_batch(keys, starts), *references))


def _find(record: bytes, entries: Sequence[bytes], first: int, offset: int) -> tuple[int, int] | None:
    """Return the number of an entry and an offset in it at which the rest of ``record`` occurs."""
    rest, probe = memoryview(record)[_COPIED_BYTES:], record[_COPIED_BYTES : _COPIED_BYTES + _PROBE_BYTES]
    for number in range(first, len(entries)):
        entry = entries[number]
        offset = entry.find(probe, offset)
        # A value that begins with a run of equal bytes matches the probe before the rest of the record begins.
        for at in range(offset, offset + _COPIED_BYTES + 1) if offset >= 0 else ():
            if entry.startswith(rest, at):
                return number, at
        offset = 0
    return None


def decode_references(payload: bytes) -> AppliedRefs:
    """Decode an APPLIED_REFS payload, or raise ``FormatError`` if it is malformed."""
    if len(payload) < _HEAD.size or payload[0] != _VERSION:
        raise FormatError(f"the payload is not version {_VERSION} of an APPLIED_REFS record")
    _, group, last = _HEAD.unpack_from(payload)
    keys, at = decode_batch_keys(payload, _HEAD.size)
    starts, at = decode_batch_keys(payload, at)
    if len(starts) != len(keys) or len(payload) - at != len(keys) * _REFERENCE.size:
        raise FormatError(f"the payload does not match its count of {len(keys)} keys")
    fields = _REFERENCE.iter_unpack(payload[at:])
    return AppliedRefs(group, last, keys, [Reference(start, *each) for start, each in zip(starts, fields, strict=True)])


class Expander:
    """Turns the APPLIED_REFS records of a log that is read in order into APPLIED records."""

    def __init__(self) -> None:
        # The large entries of each group that are not known to be applied, by their index.
        self._entries: dict[int, dict[int, bytes]] = {}

    def begin_segment(self) -> None:
        """Forget the entries of the previous segment."""
        self._entries.clear()

    def expand(self, record: LogRecord) -> LogRecord:
        """Return the next record, without references.

        Raises:
            FormatError: The payload is malformed, or refers to an entry that is missing.
        """
        if record.kind == Kind.RAFT_ENTRY and len(record.payload) >= MIN_REFERENCED_BYTES - _COPIED_BYTES:
            group, first, _, entries = decode_entries(record.payload)
            self._entries.setdefault(group, {}).update(enumerate(entries, first))
        elif record.kind == Kind.APPLIED_REFS:
            group, last, keys, references = decode_references(record.payload)
            known = self._entries.get(group, {})
            records = [each.resolve(known.get(each.entry_index, b"")) for each in references]
            self._entries[group] = {index: entry for index, entry in known.items() if index > last}
            return record._replace(kind=Kind.APPLIED, payload=encode_applied(group, last, keys, records))
        return record
