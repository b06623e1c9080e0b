"""The commit log's binary format: segment headers, records and the log base. This module performs no I/O.

The log is a series of files called segments. The *log base* is the file ``log-base``, which names the oldest live
segment.

Source: FORMATS.md, "Segment header", "Log record", "Log base".
"""

from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

from kvbus_storage.checksum import HEADER_PREFIX, checked_fields, extend, with_prefix
from kvbus_storage.file_names import NumberedNames

VERSION = 1
BASE_NAME = "log-base"

_HEADER_MAGIC = b"KVBUSLOG"
_BASE_MAGIC = b"KVBUSBAS"
RECORD_MAGIC = b"KVLR"
_HEADER = Struct("<IQQQ")
_BASE = Struct("<IQ")
_RECORD_PREFIX = Struct("<4sI")
_RECORD_HEAD = Struct("<IQQB")
_POSITION = Struct("<QQ")

HEADER_BYTES = HEADER_PREFIX.size + _HEADER.size
BASE_BYTES = HEADER_PREFIX.size + _BASE.size
RECORD_HEAD_BYTES = _RECORD_PREFIX.size + _RECORD_HEAD.size

_NAMES = NumberedNames("log")
segment_name, segment_number = _NAMES.name, _NAMES.number


class Kind(IntEnum):
    """The type of a log record."""

    RECORD = 1
    SEAL = 2
    DROP_RANGE = 3
    PURGE = 4
    RAFT_ENTRY = 5
    RAFT_STATE = 6
    APPLIED = 7
    APPLIED_REFS = 8


_SECTOR_BYTES = 512
"""The smallest unit that a disk writes atomically."""

RAFT_KINDS = frozenset((Kind.RAFT_ENTRY, Kind.RAFT_STATE))
"""The record types that other Raft members rely on. They are fsynced regardless of the durability setting."""


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of a segment, which links it to the previous segment."""

    segment: int
    previous_end: int
    last_lsn: int


class LogRecord(NamedTuple):
    """One record of a segment. ``end`` is the offset just past the record."""

    offset: int
    end: int
    lsn: int
    synced: int
    kind: int
    payload: bytes


def encode_header(header: SegmentHeader) -> bytes:
    """Encode a segment header (40 bytes)."""
    return with_prefix(_HEADER_MAGIC, _HEADER.pack(VERSION, header.segment, header.previous_end, header.last_lsn))


def decode_header(data: bytes) -> SegmentHeader:
    """Decode the segment header at the start of ``data``. Raise as :func:`checked_fields` does."""
    return SegmentHeader(*checked_fields(data, _HEADER_MAGIC, _HEADER, VERSION))


def encode_base(segment: int) -> bytes:
    """Encode the log base (24 bytes)."""
    return with_prefix(_BASE_MAGIC, _BASE.pack(VERSION, segment))


def decode_base(data: bytes) -> int:
    """Return the number of the oldest live segment from the log base. Raise as :func:`checked_fields` does."""
    return checked_fields(data, _BASE_MAGIC, _BASE, VERSION)[0]


def encode_record_head(segment: int, offset: int, lsn: int, synced: int, kind: int, payload: bytes) -> bytes:
    """Encode the 29-byte header of the record that stores ``payload`` at ``offset`` in ``segment``."""
    head = _RECORD_HEAD.pack(len(payload), lsn, synced, kind)
    return _RECORD_PREFIX.pack(RECORD_MAGIC, _record_crc(segment, offset, head, payload)) + head


def read_record(data: bytes, segment: int, offset: int, base: int = 0) -> LogRecord | None:
    """Return the record at ``offset`` in the segment, or None if there is no valid record.

    ``data`` contains the segment's bytes from offset ``base`` onwards.
    """
    at = offset - base
    body = at + RECORD_HEAD_BYTES
    if body > len(data):
        return None
    magic, crc = _RECORD_PREFIX.unpack_from(data, at)
    head = data[at + _RECORD_PREFIX.size : body]
    length, lsn, synced, kind = _RECORD_HEAD.unpack(head)
    end = body + length
    if magic != RECORD_MAGIC or end > len(data):
        return None
    payload = data[body:end]
    if crc != _record_crc(segment, offset, head, payload):
        return None
    return LogRecord(offset, base + end, lsn, synced, kind, payload)


def record_bytes(data: bytes, at: int) -> int | None:
    """Return the size that the record header at ``at`` declares, or None if the header is incomplete."""
    if at + RECORD_HEAD_BYTES > len(data):
        return None
    length: int = _RECORD_HEAD.unpack_from(data, at + _RECORD_PREFIX.size)[0]
    return RECORD_HEAD_BYTES + length


def find_proof_of_sync(tail: bytes, segment: int, offset: int) -> LogRecord | None:
    """Return a valid later record which proves that the bytes at ``offset`` had been fsynced, or None.

    ``tail`` contains the segment's bytes from ``offset`` onwards.
    """
    at = tail.find(RECORD_MAGIC, 1)
    while at >= 0:
        if _may_be_proof(tail, at, offset):
            record = read_record(tail, segment, offset + at, offset)
            if record is not None:
                return record
        at = tail.find(RECORD_MAGIC, at + 1)
    return None


def may_hold_raft_records(tail: bytes, offset: int, last_lsn: int) -> bool:
    """Return whether a discarded log tail may have contained durable Raft entries or hard state (term and vote).

    The tail starts at ``offset`` in its segment, and ``last_lsn`` is the LSN of the last record before the tail. Data
    records are skipped using the lengths in their headers. An unrecognisable header counts as a possible Raft record. A
    torn write does not count, because neither the torn record nor any later record was ever durable.
    """
    at, end = 0, len(tail.rstrip(b"\0"))
    while at < end and not _is_torn(tail, at, offset, RECORD_HEAD_BYTES):
        length, lsn, _, kind = _RECORD_HEAD.unpack_from(tail, at + _RECORD_PREFIX.size)
        last_lsn += kind != Kind.SEAL
        if not tail.startswith(RECORD_MAGIC, at) or lsn != last_lsn:
            return True
        size = RECORD_HEAD_BYTES + length
        if _is_torn(tail, at, offset, size):
            return False
        if kind in RAFT_KINDS:
            return True
        at += size
    return False


def _is_torn(tail: bytes, at: int, offset: int, size: int) -> bool:
    """Return whether the ``size`` bytes at ``at`` are a torn write: truncated, or with an all-zero sector.

    Source: etcd's ``server/storage/wal/decoder.go``, ``isTornEntry``.
    """
    if at + size > len(tail):
        return True
    begins = [at, *range(at + _SECTOR_BYTES - (offset + at) % _SECTOR_BYTES, at + size, _SECTOR_BYTES)]
    ends = [*begins[1:], begins[-1] + _SECTOR_BYTES - (offset + begins[-1]) % _SECTOR_BYTES]
    return any(not tail[begin:end].strip(b"\0") for begin, end in zip(begins, ends, strict=True))


def _may_be_proof(tail: bytes, at: int, offset: int) -> bool:
    """Return whether the record header at ``at`` claims that the bytes at ``offset`` had been fsynced.

    With this cheap test, recovery need not compute the checksum of every candidate record.
    """
    head = tail[at + _RECORD_PREFIX.size : at + RECORD_HEAD_BYTES]
    if len(head) < _RECORD_HEAD.size:
        return False
    synced: int = _RECORD_HEAD.unpack(head)[2]
    return offset < synced <= offset + at


def _record_crc(segment: int, offset: int, head: bytes, payload: bytes) -> int:
    return extend(extend(0, _POSITION.pack(segment, offset) + head), payload)
