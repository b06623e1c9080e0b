"""The codec of the version record, which converts between siblings and their canonical bytes.

``spans`` locates the siblings without copying values. ``decode_record`` also checks every rule of RECORD.md. Source:
RECORD.md, "Record".
"""

import struct
from collections.abc import Sequence
from math import inf
from struct import Struct
from typing import NamedTuple

from kvbus_modes.ap.versions.context import EMPTY, ENTRY, ENTRY_BYTES, Context, Dot, join_all

VERSION = 1
MAX_SIBLINGS = 0xFFFF

VALUE = 0
TOMBSTONE = 1
EXPIRING = 2

HEAD = Struct("<BH")
HEAD_BYTES = HEAD.size
SIBLING = Struct("<IQQQBII")
SIBLING_BYTES = SIBLING.size
EXPIRY = Struct("<Q")
EXPIRY_BYTES = EXPIRY.size

ONE_SIBLING = b"\x01\x01\x00"
"""The header of a record with one sibling, which is the most common case."""
ONE = Struct("<BHIQQQBII")
"""The header and first sibling: version, count, server, epoch, counter, timestamp, flags, context and value length."""
ONE_BYTES = ONE.size
DOT_BEGIN = HEAD_BYTES
DOT_END = DOT_BEGIN + ENTRY_BYTES

_AFTER_DOT = Struct("<QBII")


class Sibling(NamedTuple):
    """A decoded version.

    A ``value`` of None is a tombstone. ``expiry_ms`` is Unix time, and ``timestamp`` is a hybrid logical clock value.
    """

    dot: Dot
    context: Context
    timestamp: int
    expiry_ms: int | None
    value: bytes | None


class Span(NamedTuple):
    """The location of a sibling in a record, as the offsets of its start, its context, its value and its end."""

    dot: Dot
    flags: int
    begin: int
    context_begin: int
    value_begin: int
    end: int


def encode_record(siblings: Sequence[Sibling]) -> bytes:
    """Encode ``siblings``, which may be in any order.

    Raises:
        ValueError: Two siblings have the same dot, a sibling is obsolete, a tombstone has an expiry, or a number is out
            of range.
    """
    _check(siblings)
    encoded: list[bytes] = []
    for dot, context, timestamp, expiry_ms, value in sorted(siblings, key=lambda sibling: sibling.dot):
        (server, epoch), counter = dot
        try:
            entry = ENTRY.pack(server, epoch, counter)
        except struct.error as cause:
            raise ValueError(f"dot {dot} is over its limits") from cause
        encoded.append(encode_one(entry, context.to_bytes(), timestamp, expiry_ms, value)[HEAD_BYTES:])
    return assemble(encoded)


def encode_one(entry: bytes, context: bytes, timestamp: int, expiry_ms: int | None, value: bytes | None) -> bytes:
    """Encode a single-sibling record from the canonical encodings of its dot (20 bytes) and its context.

    Raises:
        ValueError: A tombstone has an expiry, or a number is out of range.
    """
    try:
        if expiry_ms is None:
            if value is None:
                return ONE_SIBLING + entry + _AFTER_DOT.pack(timestamp, TOMBSTONE, len(context), 0) + context
            return ONE_SIBLING + entry + _AFTER_DOT.pack(timestamp, VALUE, len(context), len(value)) + context + value
        if value is None:
            raise ValueError("a tombstone has no expiry; delete without one")
        fixed = _AFTER_DOT.pack(timestamp, EXPIRING, len(context), len(value)) + EXPIRY.pack(expiry_ms)
        return ONE_SIBLING + entry + fixed + context + value
    except struct.error as cause:
        raise ValueError("a sibling's timestamp, expiry or length is over its limit") from cause


def assemble(siblings: Sequence[bytes]) -> bytes:
    """Join encoded siblings, in ascending order of dot, into a record.

    Raises:
        ValueError: There are more than ``MAX_SIBLINGS`` siblings.
    """
    if len(siblings) > MAX_SIBLINGS:
        raise ValueError(f"a record of {len(siblings)} siblings is over the limit of {MAX_SIBLINGS}")
    return HEAD.pack(VERSION, len(siblings)) + b"".join(siblings)


def latest(record: bytes, sibling_spans: Sequence[Span]) -> Span:
    """Return the sibling in ``sibling_spans`` with the latest timestamp. The higher dot wins a tie."""
    return max(sibling_spans, key=lambda span: (SIBLING.unpack_from(record, span.begin)[3], span.dot))


class Cutoff(NamedTuple):
    """A moment in the history of one server, as a timestamp and as the first version epoch that followed it."""

    timestamp: int
    server: int
    epoch: int


def split_at(record: bytes, cutoff: Cutoff) -> tuple[bytes | None, bytes | None]:
    """Return a record of the siblings that are older than ``cutoff``, and one of the others. None has no sibling.

    A sibling of a later epoch of the cutoff's server is never older, even if a wrong clock has made its timestamp.
    """
    older, newer = list[bytes](), list[bytes]()
    for span in spans(record):
        server, epoch, _, timestamp, *_ = SIBLING.unpack_from(record, span.begin)
        is_older = timestamp < cutoff.timestamp and not (server == cutoff.server and epoch >= cutoff.epoch)
        (older if is_older else newer).append(record[span.begin : span.end])
    return assemble(older) if older else None, assemble(newer) if newer else None


def timestamp_and_expiry(data: bytes, begin: int) -> tuple[int, float]:
    """Return the timestamp and the expiry of the sibling at offset ``begin``. The expiry is infinite if it has none."""
    timestamp, flags, _, _ = _AFTER_DOT.unpack_from(data, begin + ENTRY_BYTES)
    return timestamp, EXPIRY.unpack_from(data, begin + SIBLING_BYTES)[0] if flags == EXPIRING else inf


def precedence(sibling: bytes) -> tuple[int, float, int, bytes]:
    """Return the sort key of encoded siblings that have the same dot. A merge keeps the highest.

    A touch changes the timestamp or the expiry, and pruning makes a copy shorter. The bytes make replicas converge in
    any other case.
    """
    return *timestamp_and_expiry(sibling, 0), -len(sibling), sibling


def without_values(record: bytes) -> bytes:
    """Return ``record`` with every sibling turned into a tombstone, as a compact form of its causal history."""
    return assemble(
        [
            encode_one(
                record[span.begin : span.begin + ENTRY_BYTES],
                record[span.context_begin : span.value_begin],
                0,
                None,
                None,
            )[HEAD_BYTES:]
            for span in spans(record)
        ]
    )


def removes_nothing(record: bytes) -> bool:
    """Return whether a record holds only tombstones with an empty context."""
    return all(sibling.value is None and sibling.context == EMPTY for sibling in decode_record(record))


def decode_record(record: bytes) -> list[Sibling]:
    """Decode ``record`` and check every rule of RECORD.md.

    Raises:
        ValueError: The bytes are not the canonical encoding of a record.
    """
    siblings: list[Sibling] = []
    for dot, flags, begin, context_begin, value_begin, end in spans(record):
        timestamp = SIBLING.unpack_from(record, begin)[3]
        expiry_ms = EXPIRY.unpack_from(record, begin + SIBLING_BYTES)[0] if flags == EXPIRING else None
        value = None if flags == TOMBSTONE else record[value_begin:end]
        context = Context.from_bytes(record[context_begin:value_begin])
        siblings.append(Sibling(dot, context, timestamp, expiry_ms, value))
    _check(siblings)
    return siblings


def spans(record: bytes) -> list[Span]:
    """Locate the siblings of ``record``, and validate everything except the contents of their contexts.

    Raises:
        ValueError: The record is truncated or has trailing bytes, or its siblings violate a rule.
    """
    size = len(record)
    if size < HEAD_BYTES:
        raise ValueError(f"a record of {size} bytes is cut short")
    version, count = HEAD.unpack_from(record)
    if version != VERSION:
        raise ValueError(f"record version {version} is unknown")
    sibling_spans: list[Span] = []
    last: Dot = ((-1, 0), 0)
    begin = HEAD_BYTES
    for _ in range(count):
        if begin + SIBLING_BYTES > size:
            raise ValueError(f"the sibling at byte {begin} is cut short")
        server, epoch, counter, _, flags, context_bytes, value_bytes = SIBLING.unpack_from(record, begin)
        if flags > EXPIRING or (flags == TOMBSTONE and value_bytes):
            raise ValueError(f"the sibling at byte {begin} has flags {flags} and a value of {value_bytes} bytes")
        dot = ((server, epoch), counter)
        if dot <= last or not counter:
            raise ValueError(f"the sibling at byte {begin} is out of order: dots ascend and counters start at 1")
        context_begin = begin + SIBLING_BYTES + (EXPIRY_BYTES if flags == EXPIRING else 0)
        value_begin = context_begin + context_bytes
        end = value_begin + value_bytes
        if end > size:
            raise ValueError(f"the sibling at byte {begin} is cut short")
        sibling_spans.append(Span(dot, flags, begin, context_begin, value_begin, end))
        last, begin = dot, end
    if begin != size:
        raise ValueError(f"{size - begin} bytes follow the record's last sibling")
    return sibling_spans


def _check(siblings: Sequence[Sibling]) -> None:
    seen = join_all(sibling.context for sibling in siblings)
    if len({sibling.dot for sibling in siblings}) < len(siblings):
        raise ValueError("two siblings have the same dot")
    if any(sibling.dot[1] < 1 or seen.contains(sibling.dot) for sibling in siblings):
        raise ValueError("a sibling is obsolete, or its counter is below 1")
