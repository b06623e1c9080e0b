"""Records that this node has removed: if one comes back from elsewhere, its dots must not be given again.

A node stores what it issues before it sends it. So a record that tells of dots of the present lease, where this node's
own copy has none of them, was removed here, and what came back may lack the last ones: the lease ends. Ending it with
every removal would be as safe, but each end adds an entry to the context of every key that is written afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvbus_modes.ap.versions.siblings import EpochLease, joined_vector
from kvbus_modes.ap.versions.version_vectors import own_entry_at


def note_removed(lease: EpochLease, records: Iterable[bytes]) -> None:
    """Take note that ``records`` are removed from this node's copy."""
    if not lease.removed and any(_continues(lease, record) for record in records):
        mark = _mark(lease.next_epoch)
        if _mark(lease.floor) == mark:
            lease.removed = mark
        else:
            # It was handed on by an earlier start, whose epochs have another mark.
            lease.end()


def note_stored(lease: EpochLease, records: Sequence[bytes], present: Sequence[bytes | None]) -> None:
    """End the lease if one of ``records``, which take the place of ``present``, has been removed here before."""
    mark = lease.removed
    if mark and any(
        mark in record and _continues(lease, record) and (own is None or not _continues(lease, own))
        for record, own in zip(records, present, strict=True)
    ):
        lease.end()


def _mark(epoch: int) -> bytes:
    """Return what all epochs of one start have in common: the upper half of their bytes."""
    return epoch.to_bytes(8, "little")[4:]


def _continues(lease: EpochLease, record: bytes) -> bool:
    vector = joined_vector(record)
    if vector is None:
        return lease.continues(record)
    return own_entry_at(vector, lease.server.to_bytes(4, "little"), lease.floor, lease.next_epoch) >= 0
