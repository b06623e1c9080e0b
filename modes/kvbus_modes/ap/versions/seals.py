"""Converts the watermarks in a context to *seals* for clients, and back.

A watermark covers whole epochs, so it would delete unseen writes if a client sent it with another key. Released clients
also read it as 2^64 - 1 separate writes. A seal is a single dot whose counter is a checksum of the key and of the
watermark. It becomes a watermark again only in a write to the same key.

Source: RECORD.md, "Contexts of clients".
"""

from collections.abc import Sequence
from typing import cast

from kvbus.errors import BadRequest
from kvbus_modes.ap.merkle import fingerprint
from kvbus_modes.ap.versions.context import ENTRY, ENTRY_BYTES, MAX_COUNTER, VECTOR_OF_ONE, Actor, Context

_FIRST_SEAL = 0xFF << 56
"""The lowest counter of a seal. No actor issues this many dots."""
_WATERMARK = MAX_COUNTER.to_bytes(8, "little")
_HIGH_BYTES = slice(len(VECTOR_OF_ONE) + ENTRY_BYTES - 1, None, ENTRY_BYTES)
"""The highest byte of each counter in an encoded context."""


def seal_all[Token: (bytes, bytes | None)](keys: Sequence[bytes], contexts: list[Token]) -> list[Token]:
    """Return the contexts of the engine keys ``keys`` in the form that clients receive."""
    if _WATERMARK not in b"".join(filter(None, contexts)):
        return contexts
    return cast("list[Token]", [_seal(key, each) for key, each in zip(keys, contexts, strict=True)])


def unseal(key: bytes, context: bytes | None) -> bytes | None:
    """Return a client's context with the seals of ``key`` as watermarks, and without the seals of other keys.

    Raises:
        BadRequest: The context has a vector entry that no reply contains, such as a watermark.
    """
    if context is None or 0xFF not in context[_HIGH_BYTES]:
        return context
    try:
        sealed = Context.from_bytes(context)
    except ValueError:
        # The write itself reports a malformed context.
        return context
    events: dict[Actor, tuple[int, tuple[int, ...]]] = {}
    for actor, (upto, singles) in sealed.events.items():
        if upto >= _FIRST_SEAL:
            raise BadRequest(f"the context names {upto} writes of server {actor[0]}; read the key again")
        dots = tuple(counter for counter in singles if counter < _FIRST_SEAL)
        if dots != singles and _counter(key, actor) in singles:
            events[actor] = (MAX_COUNTER, ())
        elif upto or dots:
            events[actor] = (upto, dots)
    return Context(events).to_bytes()


def _seal(key: bytes, context: bytes | None) -> bytes | None:
    if context is None or _WATERMARK not in context:
        return context
    plain = Context.from_bytes(context)
    return Context(
        plain.events | {actor: (0, (_counter(key, actor),)) for actor in plain.watermarks.items()}
    ).to_bytes()


def _counter(key: bytes, actor: Actor) -> int:
    return _FIRST_SEAL | fingerprint(key, ENTRY.pack(*actor, MAX_COUNTER)) >> 9
