"""Fast paths on encoded contexts that are plain version vectors without single dots, which is the common case.

When a coordinator overwrites the versions that a client has just read, only one entry is incremented. The same holds
when a replica stores the result. These functions work directly on the bytes. They return None or -1 in all other cases,
and the caller then decodes the context. Source: RECORD.md, "Context".
"""

from __future__ import annotations

from struct import Struct

from kvbus_modes.ap.versions.context import ACTOR_BYTES, ENTRY_BYTES, VECTOR_OF_ONE

_HEAD_BYTES = len(VECTOR_OF_ONE)
_count = Struct("<xI").unpack_from
_counter = Struct("<Q").unpack_from
_epoch = Struct("<4xQ").unpack_from
_actor = Struct("<IQ").unpack_from


def is_vector(context: bytes) -> bool:
    """Return whether a canonical, non-empty context has no single dots."""
    size: int = _HEAD_BYTES + ENTRY_BYTES * _count(context)[0]
    return len(context) == size


def entry_at(context: bytes, actor: bytes) -> int:
    """Return the offset of the actor's entry in an encoded vector, or -1 if there is none."""
    at = context.find(actor, _HEAD_BYTES)
    while at >= 0 and (at - _HEAD_BYTES) % ENTRY_BYTES:
        at = context.find(actor, at + 1)
    return at


def counter_at(context: bytes, at: int) -> int:
    """Return the counter of the entry at offset ``at``, or 0 if ``at`` is -1."""
    return 0 if at < 0 else int(_counter(context, at + ACTOR_BYTES)[0])


def with_next(context: bytes, dot: bytes) -> bytes | None:
    """Return the vector ``context`` with ``dot`` added.

    Return None unless the dot directly follows its actor's entry, or is the first dot of a new actor.
    """
    if not context or not is_vector(context):
        return None
    at = entry_at(context, dot[:ACTOR_BYTES])
    if counter_at(context, at) + 1 != _counter(dot, ACTOR_BYTES)[0]:
        return None
    if at >= 0:
        return context[:at] + dot + context[at + ENTRY_BYTES :]
    actor, at = _actor(dot), _HEAD_BYTES
    while at < len(context) and _actor(context, at) < actor:
        at += ENTRY_BYTES
    count: int = _count(context)[0]
    head = context[:1] + (count + 1).to_bytes(4, "little")
    return head + context[_HEAD_BYTES:at] + dot + context[at:]


def newest_epoch(context: bytes, server: bytes) -> int:
    """Return the highest epoch of ``server`` (a four-byte short id) in a vector, or -1 if there is none."""
    newest: int = -1
    for at in range(_HEAD_BYTES, len(context), ENTRY_BYTES):
        if context.startswith(server, at):
            newest = _epoch(context, at)[0]
    return newest


def own_entry_at(context: bytes, server: bytes, floor: int, next_epoch: int) -> int:
    """Return the offset of the newest entry of ``server`` if ``floor <= epoch < next_epoch``, or else -1.

    ``server`` is the four-byte short id. Entries ascend by server and epoch, so the server's last entry is its newest.
    """
    offset = -1
    for at in range(_HEAD_BYTES, len(context), ENTRY_BYTES):
        if context.startswith(server, at):
            offset = at
    if offset >= 0 and not floor <= _epoch(context, offset)[0] < next_epoch:
        return -1
    return offset
