"""Converts between log indexes and the revisions that clients see, which are higher by the keyspace's ``rev_base``.

A restore raises ``rev_base``, so that no revision from before the restore is issued again. Revision 0 means that a key
is absent, and it is never converted.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvbus.errors import ClientError, Conflict
from kvbus_modes.cp.frames import Answer, Found
from kvbus_modes.cp.raft.entries import IMPOSSIBLE_REVISION, REVISION_BYTES, conflict


def expected_indexes(revisions: Sequence[bytes | None], base: int) -> list[bytes | None]:
    """Convert the revisions that conditional writes expect into log indexes.

    A revision from 1 to ``base`` was issued before a restore, so it is converted to an index that no record has.
    """
    indexes: list[bytes | None] = []
    for encoded in revisions:
        revision = int.from_bytes(encoded or b"", "little")
        index = revision - base if revision > base else IMPOSSIBLE_REVISION
        indexes.append(index.to_bytes(REVISION_BYTES, "little") if revision else encoded)
    return indexes


def found_with_base(found: Found, base: int) -> Found:
    """Return a successful result with the revision that clients see."""
    return found[0] and found[0] + base, found[1]


def answer_with_base(answer: Answer, base: int) -> Answer:
    """Return a result or an error with the revision that clients see."""
    if isinstance(answer, Conflict) and type(index := answer.details.get("rev")) is int and index:
        return conflict(index + base)
    return answer if isinstance(answer, ClientError) else found_with_base(answer, base)
