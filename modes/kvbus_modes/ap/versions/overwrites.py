"""Fast paths for batches of simple overwrites.

A *simple overwrite* is a write that has seen all stored versions and comes from the actor that wrote last. If a client
reads before it writes, nearly all its puts are simple overwrites. So are the records that the coordinator then sends to
the other replicas.

Neither the put nor that record needs decoding. The request's context is the stored context with one entry advanced to
the stored dot, which a comparison of bytes can verify. All other cases are left to :mod:`siblings` and :mod:`incoming`.
The unit tests compare the fast paths with the general ones.

The terms *dot*, *actor* and *context* are defined in :mod:`context`, and *lease* in :mod:`siblings`.

Source: RECORD.md, "Record" and "Context".
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import gt, itemgetter
from struct import Struct, pack

from kvbus_modes.ap.versions.context import ACTOR_BYTES, ENTRY, ENTRY_BYTES, MAX_COUNTER, VECTOR_OF_ONE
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

_HEAD_BYTES = len(VECTOR_OF_ONE)
_AFTER_EXPIRY = ONE_BYTES + EXPIRY_BYTES
_ONE_ENTRY_BYTES = _HEAD_BYTES + ENTRY_BYTES
_MAX_ACTORS = 8
_VECTOR_HEADS = {
    _HEAD_BYTES + count * ENTRY_BYTES: VECTOR_OF_ONE[:1] + count.to_bytes(4, "little")
    for count in range(1, _MAX_ACTORS + 1)
}
"""Maps the length of a context to the header that it has if it is a plain version vector."""

_peek = Struct("<3sIQQ8xBI4x5sIQQ").unpack_from
"""Unpacks a single-sibling record's header, server, epoch, counter, flags and context length.

It then unpacks the context's header, server, epoch and counter, assuming that the context is one vector entry.
"""
_peek_new = Struct("<3s12sQ8x5sI5s12sQ").unpack_from
"""Like ``_peek``, but it also unpacks the value length. Each actor is bytes, and so are flags plus context length."""
_peek_old = Struct("<3s12sQ8x5s4x5s").unpack_from
"""Like ``_peek_new``, but without the value length and the context's entry."""
_LIVE_WITH_ONE_ENTRY = bytes((VALUE,)) + _ONE_ENTRY_BYTES.to_bytes(4, "little")
_PEEK_BYTES = ONE_BYTES + _ONE_ENTRY_BYTES
_head = Struct("<3s12sQ8xBII").unpack_from
_pack = Struct("<3sIQQQBII").pack
_actor = Struct("<IQ").unpack


MANY = 16
"""With at least this many records, :func:`all_simple` is cheaper than checking the records one by one."""

_FIXED = [
    (begin + at, bytes((byte,)))
    for begin, expected in (
        (0, ONE_SIBLING),
        (DOT_END + 8, _LIVE_WITH_ONE_ENTRY),
        (ONE_BYTES, VECTOR_OF_ONE),
    )
    for at, byte in enumerate(expected)
]
"""The (offset, byte) pairs common to all records with one value, no TTL and a context of one vector entry."""
_VALUE_BYTES_AT = ONE_BYTES - 4
_front = itemgetter(slice(0, _PEEK_BYTES))
_counters = Struct("<15xQ34xQ").iter_unpack
"""Unpacks the dot's counter and the context's counter from each of the concatenated record prefixes."""


def all_simple(records: Sequence[bytes]) -> bool:
    """Return True if each record is a canonical live version whose context is one entry with a lower counter.

    A result of False does not mean that a record is invalid. For speed, the first bytes of all records are
    concatenated, and one strided slice checks the same offset in every record. This takes 0.2 µs per record for
    hundreds of records.
    """
    count = len(records)
    fronts = b"".join(map(_front, records))
    if not count or len(fronts) != count * _PEEK_BYTES:
        return False
    for at, byte in _FIXED:
        if fronts[at::_PEEK_BYTES] != byte * count:
            return False
    value_bytes = pack(f"<{count}I", *[len(record) - _PEEK_BYTES for record in records])
    for at in range(4):
        if fronts[_VALUE_BYTES_AT + at :: _PEEK_BYTES] != value_bytes[at::4]:
            return False
    counters, seen = zip(*_counters(fronts), strict=True)
    return min(seen) > 0 and all(map(gt, counters, seen))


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
    server_bytes = server.to_bytes(4, "little")
    expiry = b"" if expiry_ms is None else EXPIRY.pack(expiry_ms)
    live = VALUE if expiry_ms is None else EXPIRING
    records: list[bytes] = []
    tokens: list[bytes | None] = []
    others: list[int] = []
    for current, context, value in zip(currents, contexts, values, strict=True):
        if current is not None and context != b"" and len(current) >= _PEEK_BYTES and not (value is None and expiry):
            head, last_server, epoch, counter, flags, stored, seen_head, seen_server, seen_epoch, seen = _peek(current)
            if head == ONE_SIBLING and last_server == server and floor <= epoch < next_epoch and counter < MAX_COUNTER:
                usual_context = None
                if (
                    seen_epoch == epoch
                    and seen_server == server
                    and stored == _ONE_ENTRY_BYTES
                    and flags != EXPIRING
                    and seen_head == VECTOR_OF_ONE
                ):
                    usual_context = VECTOR_OF_ONE + current[DOT_BEGIN:DOT_END]
                if context is None:
                    context = (seen == counter - 1 and usual_context) or joined_vector(current) or b""
                if context == usual_context:
                    before, after = VECTOR_OF_ONE, b""
                else:
                    at = _advanced_entry_at(current, flags, stored, context)
                    before, after = context[:at], context[at + ENTRY_BYTES :]
                    if at < 0 or after.startswith(server_bytes):
                        before = b""
                if before:
                    size = len(context)
                    if value is None:
                        fixed = _pack(ONE_SIBLING, server, epoch, counter + 1, timestamp, TOMBSTONE, size, 0)
                        records.append(fixed + context)
                    else:
                        fixed = _pack(ONE_SIBLING, server, epoch, counter + 1, timestamp, live, size, len(value))
                        records.append(fixed + expiry + context + value if expiry else fixed + context + value)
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
    # The new dot cannot be in the local context, whose entry for the same actor is below the local dot.
    head, last_actor, last_counter, flags, stored, _ = _head(current)
    if head != ONE_SIBLING or actor != last_actor or counter <= last_counter:
        return False
    return _advanced_entry_at(current, flags, stored, context) >= 0


def _advanced_entry_at(current: bytes, flags: int, stored: int, context: bytes) -> int:
    """Return the offset of ``current``'s dot in ``context``.

    Return -1 if the dot is not there, or if the rest of ``context`` differs from the context stored in ``current``.
    ``flags`` and ``stored`` are the flags and the context length of ``current``'s sibling.
    """
    size = len(context)
    head = _VECTOR_HEADS.get(size)
    at = context.find(current[DOT_BEGIN:DOT_END], _HEAD_BYTES)
    if head is None or at < 0 or (at - _HEAD_BYTES) % ENTRY_BYTES or not context.startswith(head):
        return -1
    if stored != size:
        return at if not stored and size == _ONE_ENTRY_BYTES else -1
    begin, end = _AFTER_EXPIRY if flags == EXPIRING else ONE_BYTES, at + ENTRY_BYTES
    same = current.startswith(context[: at + ACTOR_BYTES], begin) and current.startswith(context[end:], begin + end)
    return at if same else -1


def _is_vector_without(context: bytes, actor: bytes, counter: int) -> bool:
    """Return whether ``context`` is a short canonical vector that does not contain the dot ``(actor, counter)``."""
    head = _VECTOR_HEADS.get(len(context))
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
