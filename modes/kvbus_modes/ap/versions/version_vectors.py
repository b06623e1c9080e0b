"""Fast paths on encoded contexts that are plain version vectors without single dots, which is the common case.

When a coordinator overwrites the versions that a client has just read, only one entry is incremented. The same holds
when a replica stores the result. These functions work directly on the bytes. They return None or -1 in all other cases,
and the caller then decodes the context. Source: RECORD.md, "Context".
"""

from struct import Struct

from kvbus_modes.ap.versions.context import ACTOR_BYTES, ENTRY_BYTES, VECTOR_OF_ONE

_HEAD_BYTES = len(VECTOR_OF_ONE)
_ENTRY = Struct(f"<{ACTOR_BYTES}sQ")
_count = Struct("<xI").unpack_from
_counter = Struct("<Q").unpack_from
_epoch = Struct("<4xQ").unpack_from
_actor = Struct("<IQ").unpack_from
_MAX_ACTORS = 8
VECTOR_HEADS = {
    _HEAD_BYTES + count * ENTRY_BYTES: VECTOR_OF_ONE[:1] + count.to_bytes(4, "little")
    for count in range(1, _MAX_ACTORS + 1)
}
"""Maps the length of a context to the header that it has if it is a short version vector."""


def entry_at(context: bytes, prefix: bytes) -> int:
    """Return the offset of the vector's entry that begins with an actor or a dot, or -1 if there is none."""
    at = context.find(prefix, _HEAD_BYTES)
    while at >= 0 and (at - _HEAD_BYTES) % ENTRY_BYTES:
        at = context.find(prefix, at + 1)
    return at


def counter_at(context: bytes, at: int) -> int:
    """Return the counter of the entry at offset ``at``, or 0 if ``at`` is -1."""
    return 0 if at < 0 else int(_counter(context, at + ACTOR_BYTES)[0])


def with_next(context: bytes, dot: bytes) -> bytes | None:
    """Return the vector ``context`` with ``dot`` added.

    Return None unless the dot directly follows its actor's entry, or is the first dot of a new actor.
    """
    # A context that is longer than its entries has single dots.
    if not context or len(context) != _HEAD_BYTES + ENTRY_BYTES * _count(context)[0]:
        return None
    encoded_actor, counter = _ENTRY.unpack(dot)
    if counter > 1:
        before, found, after = context.partition(_ENTRY.pack(encoded_actor, counter - 1))
        return before + dot + after if found and not len(after) % ENTRY_BYTES else None
    if not counter or entry_at(context, encoded_actor) >= 0:
        return None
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
    for at in range(len(context) - ENTRY_BYTES, 0, -ENTRY_BYTES):
        if context.startswith(server, at):
            return at if floor <= _epoch(context, at)[0] < next_epoch else -1
    return -1
