"""Protection against reusing the dots (write identifiers) of a purged record that returns from another node.

Within a *lease* (see :mod:`siblings`), a node derives a key's next dot from its local record. This is safe because the
node stores each version that it issues before sending it. Suppose that an incoming record has dots of the current lease
and the local record has none. The record must then have been purged here. The returning copy may lack the latest dots,
which would be issued again, so the node ends the lease.

Ending the lease on every purge would be equally safe. However, each new lease adds an entry to the context of every key
that is written afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvbus_modes.ap.versions.siblings import EpochLease, joined_vector
from kvbus_modes.ap.versions.version_vectors import own_entry_at


def note_removed(lease: EpochLease, records: Iterable[bytes]) -> None:
    """Note in ``lease`` that ``records`` are being purged from the local replica."""
    if not lease.removed and any(_continues(lease, record) for record in records):
        mark = _mark(lease.next_epoch)
        if _mark(lease.floor) == mark:
            lease.removed = mark
        else:
            # The lease was inherited from an earlier start, whose epochs have a different marker.
            lease.end()


def note_stored(lease: EpochLease, records: Sequence[bytes], present: Sequence[bytes | None]) -> None:
    """End the lease if one of ``records``, which replace ``present``, was previously purged from this node."""
    mark = lease.removed
    if mark and any(
        mark in record and _continues(lease, record) and (own is None or not _continues(lease, own))
        for record, own in zip(records, present, strict=True)
    ):
        lease.end()


def _mark(epoch: int) -> bytes:
    """Return the high four bytes of an epoch, which serve as a marker for the epochs of one start."""
    return epoch.to_bytes(8, "little")[4:]


def _continues(lease: EpochLease, record: bytes) -> bool:
    vector = joined_vector(record)
    if vector is None:
        return lease.continues(record)
    return own_entry_at(vector, lease.server.to_bytes(4, "little"), lease.floor, lease.next_epoch) >= 0
