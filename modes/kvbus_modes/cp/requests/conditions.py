"""The conditions of a transaction that a key's revision cannot express. Source: PEER_PROTOCOL.md, "CP frames".

A missing key has the revision 0, which it gets again when it has been created and deleted. A touch changes a key's
expiry time and keeps its revision. A transaction can therefore *extend* the expected revision of a key with a further
condition. An extended revision equals no revision, so a leader that lacks these conditions reports a conflict.
"""

from collections.abc import Callable, Container
from struct import Struct
from typing import cast

from kvbus.core.transaction import Transaction
from kvbus_modes.cp.raft.entries import IMPOSSIBLE_REVISION, REVISION_BYTES, expiry_of
from kvbus_modes.cp.requests.group_request import Column

type RemovedAt = Callable[[bytes], int]
"""Returns a log index after which no applied entry has removed a key."""

_EXTENSION = Struct("<BQ")
_MISSING_SINCE, _EXPIRY = 1, 2


def extended(expected: Column, transaction: Transaction, rev_base: int) -> Column:
    """Return the expected log indexes of a transaction's rows together with their further conditions."""
    conditions = list(expected)
    for at, key in enumerate(transaction.keys):
        if (revision := transaction.missing_since.get(key)) is not None:
            index = revision and (revision - rev_base if revision > rev_base else IMPOSSIBLE_REVISION)
            conditions[at] = (expected[at] or b"") + _EXTENSION.pack(_MISSING_SINCE, index)
        elif (expires_at_ms := transaction.expiries.get(key)) is not None:
            conditions[at] = (expected[at] or b"") + _EXTENSION.pack(_EXPIRY, expires_at_ms)
    return conditions


def is_extended(condition: bytes, revision: int) -> bool:
    """Return whether ``condition`` consists of ``revision`` and a further condition."""
    has_extension = len(condition) == REVISION_BYTES + _EXTENSION.size
    return has_extension and int.from_bytes(condition[:REVISION_BYTES], "little") == revision


def is_missing_since(condition: bytes) -> bool:
    """Return whether an extended revision requires that its key has stayed missing."""
    return condition[REVISION_BYTES] == _MISSING_SINCE


def holds(
    condition: bytes, key: bytes, record: bytes, index: int, unapplied_keys: Container[bytes], removed_at: RemovedAt
) -> bool:
    """Return whether the further condition holds at the log index ``index``, for a key at its expected revision."""
    kind, number = cast("tuple[int, int]", _EXTENSION.unpack_from(condition, REVISION_BYTES))
    if kind != _MISSING_SINCE:
        return kind == _EXPIRY and expiry_of(record) == number
    # The record of a missing key is one that has expired, and that no entry has removed yet.
    return not number or (not record and key not in unapplied_keys and removed_at(key) <= number < index)
