"""Fast paths for merging a record that has one sibling, which covers nearly all merges.

The functions work on the encoded bytes and do not decode contexts. They return the same results as the general path in
:mod:`siblings`, and the unit tests compare the two.
"""

from struct import Struct

from kvbus_modes.ap.versions.context import ACTOR_BYTES, ENTRY_BYTES, VECTOR_OF_ONE, covers
from kvbus_modes.ap.versions.record import (
    DOT_BEGIN,
    DOT_END,
    EXPIRING,
    EXPIRY_BYTES,
    HEAD,
    HEAD_BYTES,
    ONE_BYTES,
    SIBLING,
    SIBLING_BYTES,
    assemble,
    precedence,
)

_FEW_SIBLINGS = 8
"""The most siblings that are compared individually. With more, the general path joins their contexts."""

_peek = Struct("<3x12sQ8xBI").unpack_from
"""Unpacks a single-sibling record's actor (as bytes), counter, flags and context length."""

_AFTER_EXPIRY = ONE_BYTES + EXPIRY_BYTES
_ONE_ENTRY_CONTEXT_BYTES = len(VECTOR_OF_ONE) + ENTRY_BYTES


def supersedes(new: bytes, old: bytes) -> bool:
    """Return whether merging two single-sibling records gives ``new``."""
    actor, counter, flags, size = _peek(new)
    old_actor, old_counter, old_flags, old_size = _peek(old)
    if counter == old_counter and actor == old_actor:
        return precedence(new[HEAD_BYTES:]) >= precedence(old[HEAD_BYTES:])
    if not size:
        return False
    begin = _AFTER_EXPIRY if flags == EXPIRING else ONE_BYTES
    # The first test matches the common chain of overwrites, which needs no search of the context.
    if not new.startswith(VECTOR_OF_ONE + old[DOT_BEGIN:DOT_END], begin) and not covers(
        new, begin, begin + size, old_actor, old_counter
    ):
        return False
    if not old_size:
        return True
    begin = _AFTER_EXPIRY if old_flags == EXPIRING else ONE_BYTES
    if actor == old_actor and counter > old_counter and old_size == _ONE_ENTRY_CONTEXT_BYTES and old[begin + 1]:
        # The old context cannot contain the new dot. Its only vector entry is below the old dot, which is below the new
        # dot.
        return True
    return not covers(old, begin, begin + old_size, actor, counter)


def merge_one(one: bytes, others: bytes) -> bytes | None:
    """Merge the single-sibling record ``one`` with the record ``others``.

    Return None if ``others`` has too many siblings, or has a sibling with the same dot as ``one``.
    """
    count: int = HEAD.unpack_from(others)[1]
    if count > _FEW_SIBLINGS:
        return None
    server, epoch, counter, _, flags, size, _ = SIBLING.unpack_from(one, HEAD_BYTES)
    dot, actor = (server, epoch, counter), one[DOT_BEGIN : DOT_BEGIN + ACTOR_BYTES]
    begin = _AFTER_EXPIRY if flags == EXPIRING else ONE_BYTES
    end = begin + size
    survivors: list[bytes] = []
    position = 0
    is_obsolete = False
    at = HEAD_BYTES
    for _ in range(count):
        server, epoch, counter, _, flags, context_bytes, value_bytes = SIBLING.unpack_from(others, at)
        if (server, epoch, counter) == dot:
            return None
        context = at + SIBLING_BYTES + (EXPIRY_BYTES if flags == EXPIRING else 0)
        value = context + context_bytes
        is_obsolete = is_obsolete or (context_bytes > 0 and covers(others, context, value, actor, dot[2]))
        if not size or not covers(one, begin, end, others[at : at + ACTOR_BYTES], counter):
            survivors.append(others[at : value + value_bytes])
            if (server, epoch, counter) < dot:
                position = len(survivors)
        at = value + value_bytes
    if not is_obsolete:
        survivors.insert(position, one[HEAD_BYTES:])
    return assemble(survivors)
