"""Fast paths for batches of simple overwrites.

A *simple overwrite* is a write that has seen the only stored version, and whose coordinator has written the key
before. Nearly all puts are simple overwrites. So are the records that the coordinator then sends to the other replicas.

Neither the put nor that record needs decoding. The new context is the stored context with one entry advanced to the
stored dot, which a comparison of bytes can verify. All other cases are left to :mod:`siblings` and :mod:`incoming`.
The unit tests compare the fast paths with the general ones.

Source: RECORD.md, "Record" and "Context".
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import compress, pairwise, repeat
from operator import eq, ge, itemgetter, lt, sub
from struct import Struct, pack

from kvbus_modes.ap.versions.context import ENTRY, ENTRY_BYTES, MAX_COUNTER, VECTOR_OF_ONE
from kvbus_modes.ap.versions.record import (
    DOT_BEGIN,
    DOT_END,
    EXPIRING,
    EXPIRY,
    EXPIRY_BYTES,
    ONE_BYTES,
    ONE_SIBLING,
    TOMBSTONE,
    VALUE,
)
from kvbus_modes.ap.versions.siblings import EpochLease, joined_vector
from kvbus_modes.ap.versions.version_vectors import VECTOR_HEADS

_HEAD_BYTES = len(VECTOR_OF_ONE)
_AFTER_EXPIRY = ONE_BYTES + EXPIRY_BYTES
_Column = tuple[int, ...]
_WATERMARK = MAX_COUNTER.to_bytes(8, "little")

_peek = Struct("<3sIQQ8xBI").unpack_from
"""Unpacks a single-sibling record's header, server, epoch, counter, flags and context length."""
_head = Struct("<3s12sQ8xBII").unpack_from
"""Like ``_peek``, but the actor is bytes, and the value length follows."""
_peek_new = Struct("<3s12sQ8x5sI5s12sQ").unpack_from
"""Unpacks the header, the dot, the flags plus context length, the value length and a context of one entry."""
_peek_old = Struct("<3s12sQ8x5s4x5s").unpack_from
"""Like ``_peek_new``, but without the value length and the context's entry."""
_LIVE_WITH_ONE_ENTRY = bytes((VALUE,)) + (_HEAD_BYTES + ENTRY_BYTES).to_bytes(4, "little")
_PEEK_BYTES = ONE_BYTES + _HEAD_BYTES + ENTRY_BYTES
_pack = Struct("<3sIQQQBII").pack
_actor, _actor_entry = Struct("<IQ").unpack, Struct("<12sQ").pack
_entry, _entry_at = ENTRY.pack, ENTRY.unpack_from

MANY = 16
"""With at least this many records, :func:`all_simple` is cheaper than checking the records one by one."""

_FLAGS_AT, _CONTEXT_BYTES_AT, _VALUE_BYTES_AT = DOT_END + 8, ONE_BYTES - 8, ONE_BYTES - 4


def all_simple(records: Sequence[bytes]) -> bool:
    """Return True if each record is a canonical live version without a TTL, and all have equally long vectors.

    A result of False does not mean that a record is invalid. For speed, the first bytes of all records are
    concatenated, and each rule is checked for all records in one pass of compiled code.
    """
    count, size = (
        len(records),
        int.from_bytes(records[0][_CONTEXT_BYTES_AT:_VALUE_BYTES_AT], "little") if records else 0,
    )
    if size not in VECTOR_HEADS:
        return False
    front_bytes, (fixed, unpack_entries) = ONE_BYTES + size, _layout(size)
    fronts = b"".join(map(itemgetter(slice(front_bytes)), records))
    if len(fronts) != count * front_bytes or any(fronts[at::front_bytes] != byte * count for at, byte in fixed):
        return False
    value_bytes = pack(f"<{count}I", *map(sub, map(len, records), repeat(front_bytes)))
    if any(fronts[_VALUE_BYTES_AT + at :: front_bytes] != value_bytes[at::4] for at in range(4)):
        return False
    return _are_canonical(*zip(*unpack_entries(fronts), strict=True))


@cache
def _layout(size: int) -> tuple[list[tuple[int, bytes]], Callable[[bytes], Iterator[tuple[int, ...]]]]:
    """Return the offsets and values of the fixed bytes for a vector of ``size`` bytes, and a decoder of the entries."""
    parts = {0: ONE_SIBLING, _FLAGS_AT: bytes((VALUE,)) + size.to_bytes(4, "little"), ONE_BYTES: VECTOR_HEADS[size]}
    fixed = [(begin + at, bytes((byte,))) for begin, part in parts.items() for at, byte in enumerate(part)]
    entries = "I8xQ" * (size // ENTRY_BYTES)
    return fixed, Struct(f"<{DOT_BEGIN}xI8xQ{ONE_BYTES - DOT_END + _HEAD_BYTES}x{entries}").iter_unpack


def _are_canonical(servers: _Column, counters: _Column, *entries: _Column) -> bool:
    """Return whether each vector ascends by server, has no watermark and lacks its record's dot.

    The first two columns have the records' dots, and each further pair has one entry of their vectors.
    """
    seen_servers, seen_counters = entries[0::2], entries[1::2]
    if not min(counters) or not all(min(each) > 0 and max(each) < MAX_COUNTER for each in seen_counters):
        return False
    if not all(all(map(lt, lower, higher)) for lower, higher in pairwise(seen_servers)):
        return False
    # The epochs are not compared, so a vector with another epoch of the dot's server is left to the general check.
    return not any(
        any(compress(map(ge, seen, counters), map(eq, seen_by, servers)))
        for seen_by, seen in zip(seen_servers, seen_counters, strict=True)
    )


def overwrite(
    currents: Sequence[bytes | None],
    contexts: Sequence[bytes | None],
    values: Sequence[bytes | None],
    expiry_ms: int | None,
    timestamp: int,
    lease: EpochLease,
) -> tuple[list[bytes], list[bytes | None], list[int]]:
    """Create the records and reply contexts for the writes that are simple overwrites within ``lease``.

    The arguments are those of :func:`~kvbus_modes.ap.versions.siblings.coordinate`, but as parallel lists. If a key
    occurs more than once, its later writes must have the empty context. The third result lists the indices of the
    writes that are not simple overwrites. The records returned for those writes are empty.
    """
    server, floor, next_epoch = lease.server, lease.floor, lease.next_epoch
    low_byte = server & 0xFF
    expiry = b"" if expiry_ms is None else EXPIRY.pack(expiry_ms)
    live = VALUE if expiry_ms is None else EXPIRING
    records: list[bytes] = []
    tokens: list[bytes | None] = []
    others: list[int] = []
    for current, context, value in zip(currents, contexts, values, strict=True):
        if current is not None and len(current) > ONE_BYTES and not (value is None and expiry):
            head, last_server, epoch, counter, flags, size = _peek(current)
            begin = _AFTER_EXPIRY if flags == EXPIRING else ONE_BYTES
            before, found, after = current[begin : begin + size].partition(_entry(last_server, epoch, counter - 1))
            seen = before + current[DOT_BEGIN:DOT_END] + after
            is_vector = found and before[:_HEAD_BYTES] == VECTOR_HEADS.get(size) and not len(after) % ENTRY_BYTES
            if is_vector and head == ONE_SIBLING and (context is None or context == seen):
                if last_server != server or after:
                    # Entries ascend by server and epoch, so a server's last entry is its newest.
                    at = _HEAD_BYTES + ENTRY_BYTES * max(seen[_HEAD_BYTES::ENTRY_BYTES].rfind(low_byte), 0)
                    last_server, epoch, counter = _entry_at(seen, at)
                    before, after = seen[:at], seen[at + ENTRY_BYTES :]
                if last_server == server and floor <= epoch < next_epoch and counter < MAX_COUNTER:
                    if value is None:
                        fixed = _pack(ONE_SIBLING, server, epoch, counter + 1, timestamp, TOMBSTONE, size, 0)
                        records.append(fixed + seen)
                    else:
                        fixed = _pack(ONE_SIBLING, server, epoch, counter + 1, timestamp, live, size, len(value))
                        records.append(fixed + expiry + seen + value)
                    tokens.append(before + fixed[DOT_BEGIN:DOT_END] + after)
                    continue
        others.append(len(records))
        records.append(b"")
        tokens.append(None)
    return records, tokens, others


def can_replace(record: bytes, current: bytes | None) -> bool:
    """Return True if the incoming ``record`` is canonical and can replace the local ``current`` without a merge.

    This holds for a simple overwrite. If there is no local record, it also holds for a single-sibling record whose
    context is empty or a vector of a few actors. If the result is False, the record may be valid or malformed.
    """
    # A key that only one node writes needs the fewest comparisons.
    if current is not None and (size := len(record)) >= _PEEK_BYTES <= len(current):
        head, actor, counter, shape, value_bytes, context_head, seen_actor, seen = _peek_new(record)
        if (
            head == ONE_SIBLING
            and shape == _LIVE_WITH_ONE_ENTRY
            and context_head == VECTOR_OF_ONE
            and size == _PEEK_BYTES + value_bytes
            and actor == seen_actor
            and seen < counter
            and _peek_old(current) == (head, actor, seen, shape, context_head)
        ):
            return True
    return _can_replace(record, current)


def _can_replace(record: bytes, current: bytes | None) -> bool:
    size = len(record)
    if size < ONE_BYTES:
        return False
    head, actor, counter, flags, context_bytes, value_bytes = _head(record)
    begin = _AFTER_EXPIRY if flags == EXPIRING else ONE_BYTES
    value_begin = begin + context_bytes
    if (
        head != ONE_SIBLING
        or flags > EXPIRING
        or size != value_begin + value_bytes
        or (flags == TOMBSTONE and value_bytes)
    ):
        return False
    context = record[begin:value_begin]
    if current is None:
        return counter > 0 and (not context_bytes or _is_vector_without(context, actor, counter))
    if len(current) < ONE_BYTES:
        # The local record has no siblings.
        return False
    # A context that is derived from the local record is canonical. It lacks the new dot if it has the entry before that
    # dot, unless a watermark covers the dot.
    at = context.find(_actor_entry(actor, counter - 1)) if counter > 1 else -1
    return at % ENTRY_BYTES == _HEAD_BYTES and context == joined_vector(current) and _WATERMARK not in context


def _is_vector_without(context: bytes, actor: bytes, counter: int) -> bool:
    """Return whether ``context`` is a short canonical vector that does not contain the dot ``(actor, counter)``."""
    head = VECTOR_HEADS.get(len(context))
    if head is None or not context.startswith(head):
        return False
    last, own = (-1, -1), _actor(actor)
    for server, epoch, upto in ENTRY.iter_unpack(context[_HEAD_BYTES:]):
        if (server, epoch) <= last or not upto:
            return False
        last = (server, epoch)
        if upto >= counter and (last == own or (upto == MAX_COUNTER and (server, 0) <= own < last)):
            return False
    return True
