"""The payload formats of the log record types. This module performs no I/O.

Source: FORMATS.md, "Log record".
"""

from collections.abc import Sequence
from struct import Struct, pack
from struct import error as struct_error
from typing import NamedTuple

from kvbus.core.columns import ColumnError, pack_column, pack_full_column, unpack_full_column
from kvbus_storage.format_error import FormatError

_APPLIED_HEAD = Struct("<QQ")
_ENTRIES = Struct("<QQI")
_ONE_ENTRY = Struct("<QQIQII")
_STATE = Struct("<QQQQQB")

APPLIED_HEAD_BYTES = _APPLIED_HEAD.size
"""The size of the header that precedes the batch in an APPLIED payload."""


class Batch(NamedTuple):
    """The payload of a log record of kind RECORD. ``records[i]`` is the data to store under ``keys[i]``."""

    keys: list[bytes]
    records: list[bytes]


class RaftEntries(NamedTuple):
    """The payload of a RAFT_ENTRY: entries that replace a group's log from index ``first`` onwards."""

    group: int
    first: int
    terms: tuple[int, ...]
    entries: list[bytes]


class RaftState(NamedTuple):
    """The payload of a RAFT_STATE record: a Raft group's term, its vote and the start of its log.

    The log starts after entry ``offset``, whose term is ``offset_term``. If ``is_forgotten`` is true, all state of the
    group has been deleted.
    """

    group: int
    term: int
    vote: int
    offset: int
    offset_term: int
    is_forgotten: bool


class Applied(NamedTuple):
    """The payload of an APPLIED record: the writes from applying the Raft entries of ``group`` up to index ``last``.

    ``batch`` holds the writes of the entries that were applied since the previous APPLIED record. Logging these writes
    has two benefits. A flush can build tables without running the Raft state machine, and recovery never applies an
    entry that had not been applied before.
    """

    group: int
    last: int
    batch: Batch


def encode_batch(keys: Sequence[bytes], records: Sequence[bytes]) -> bytes:
    return pack_full_column(records, pack_full_column(keys))


def decode_batch(payload: bytes, at: int = 0) -> Batch:
    """Decode a RECORD payload, or raise ``FormatError`` if it is malformed."""
    keys, middle = decode_batch_keys(payload, at)
    return Batch(keys, decode_batch_records(payload, middle, len(keys)))


def decode_batch_keys(payload: bytes, at: int = 0) -> tuple[list[bytes], int]:
    """Decode the keys of the batch at offset ``at``, and return them with the offset of the records.

    Raises:
        FormatError: The batch is malformed.
    """
    try:
        return unpack_full_column(payload, at)
    except ColumnError as error:
        raise FormatError(f"the payload is not two columns: {error}") from error


def decode_batch_records(payload: bytes, at: int, count: int) -> list[bytes]:
    """Decode the ``count`` records at offset ``at``, or raise ``FormatError`` if they are malformed."""
    try:
        records, end = unpack_full_column(payload, at)
    except ColumnError as error:
        raise FormatError(f"the payload is not two columns: {error}") from error
    if len(records) != count or end != len(payload):
        raise FormatError(f"the payload does not match its counts of {count} keys and {len(records)} records")
    return records


def encode_keys(keys: Sequence[bytes]) -> bytes:
    """Encode a PURGE payload, or a DROP_RANGE payload from its two bounds."""
    return pack_column(keys)


def decode_keys(payload: bytes) -> list[bytes]:
    """Decode a PURGE payload, or raise ``FormatError`` if it is malformed."""
    try:
        keys, end = unpack_full_column(payload)
    except ColumnError as error:
        raise FormatError(f"the payload is not a column: {error}") from error
    if end != len(payload):
        raise FormatError(f"{len(payload) - end} bytes follow the keys")
    return keys


def decode_range(payload: bytes) -> tuple[bytes, bytes]:
    """Decode a DROP_RANGE payload, or raise ``FormatError`` if it is malformed."""
    keys = decode_keys(payload)
    if len(keys) != 2:
        raise FormatError(f"a range needs two bounds, but this one has {len(keys)}")
    return keys[0], keys[1]


def encode_entries(group: int, first: int, terms: Sequence[int], entries: Sequence[bytes]) -> bytes:
    count = len(terms)
    if count == 1:
        (entry,) = entries
        return _ONE_ENTRY.pack(group, first, 1, terms[0], 1, len(entry)) + entry
    return pack_full_column(entries, _ENTRIES.pack(group, first, count) + pack(f"<{count}Q", *terms))


def decode_entries(payload: bytes) -> RaftEntries:
    """Decode a RAFT_ENTRY payload, or raise ``FormatError`` if it is malformed."""
    try:
        group, first, count = _ENTRIES.unpack_from(payload)
        terms = Struct(f"<{count}Q").unpack_from(payload, _ENTRIES.size)
        entries, end = unpack_full_column(payload, _ENTRIES.size + 8 * count)
    except (struct_error, ColumnError) as error:
        raise FormatError(f"the payload is not a list of Raft entries: {error}") from error
    if end != len(payload) or len(entries) != count:
        raise FormatError(f"the payload does not match its counts of {count} terms and {len(entries)} entries")
    return RaftEntries(group, first, terms, entries)


def encode_state(state: RaftState) -> bytes:
    return _STATE.pack(*state)


def decode_state(payload: bytes) -> RaftState:
    """Decode a RAFT_STATE payload, or raise ``FormatError`` if it is malformed."""
    if len(payload) != _STATE.size:
        raise FormatError("the payload is not a group's state")
    return RaftState(*_STATE.unpack(payload))


def encode_applied(group: int, index: int, keys: Sequence[bytes], records: Sequence[bytes]) -> bytes:
    return pack_full_column(records, pack_full_column(keys, _APPLIED_HEAD.pack(group, index)))


def decode_applied(payload: bytes) -> Applied:
    """Decode an APPLIED payload, or raise ``FormatError`` if it is malformed."""
    if len(payload) < _APPLIED_HEAD.size:
        raise FormatError("the payload is too short for an APPLIED record")
    group, index = _APPLIED_HEAD.unpack_from(payload)
    return Applied(group, index, decode_batch(payload, _APPLIED_HEAD.size))
