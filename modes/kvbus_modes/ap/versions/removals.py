"""Protection against reusing the dots (write identifiers) of a purged record that returns from another node.

Within a lease (see :mod:`siblings`), a node derives a key's next dot from its local record. This is safe because the
node stores each version that it issues before sending it. Suppose that an incoming record has dots of the current lease
and the local record has none. The record must then have been purged here. The incoming copy may lack the latest dots,
and deriving the next dot from that copy would issue those dots again. The node therefore ends the lease.

Ending the lease on every purge would be equally safe. However, each new lease adds an entry to the context of every key
that is written afterwards, until :mod:`pruning` removes the entry.
"""

from collections.abc import Iterable, Sequence

from kvbus_modes.ap.versions.siblings import EpochLease, joined_vector
from kvbus_modes.ap.versions.version_vectors import own_entry_at


def note_removed(lease: EpochLease, records: Iterable[bytes]) -> None:
    """Note in ``lease`` that ``records`` are being purged from the local replica."""
    lease.saved_floor = None
    if not lease.purge_marker and any(_continues(lease, record) for record in records):
        mark = _mark(lease.next_epoch)
        if _mark(lease.floor) == mark:
            lease.purge_marker = mark
        else:
            # The lease began before the node's last restart. Its older epochs have a different marker (see ``_mark``),
            # so one marker cannot identify them all.
            lease.end()


def note_stored(lease: EpochLease, records: Sequence[bytes], current: Sequence[bytes | None]) -> None:
    """End the lease if one of ``records`` was previously purged from this node.

    ``current`` holds the local records that ``records`` replace.
    """
    mark = lease.purge_marker
    if mark and any(
        mark in record and _continues(lease, record) and (local is None or not _continues(lease, local))
        for record, local in zip(records, current, strict=True)
    ):
        lease.end()


def _mark(epoch: int) -> bytes:
    """Return the high three bytes of a version epoch, which all epochs of one run of the node share."""
    return epoch.to_bytes(8, "little")[5:]


def _continues(lease: EpochLease, record: bytes) -> bool:
    vector = joined_vector(record)
    if vector is None:
        return lease.continues(record)
    return own_entry_at(vector, lease.server.to_bytes(4, "little"), lease.floor, lease.next_epoch) >= 0
