"""Lets a background task wait for an fsync, so that it does not act on records that a power failure could undo."""

from collections.abc import Generator

from kvbus_modes.ap.repair.background import AWAIT_SYNC, PeerCannotServe, PeerRequest
from kvbus_modes.ap.replica.store import Replica


def until_durable(replica: Replica, rollbacks: int) -> Generator[PeerRequest | None, bytes]:
    """Pause a task until everything that it has read is durable.

    ``rollbacks`` is the value of ``replica.rollbacks`` from before the task's first read.

    Raises:
        PeerCannotServe: A failed log append may have rolled back a record that the task has read.
    """
    lsn = replica.unsynced()
    while lsn is not None and rollbacks == replica.rollbacks and not replica.is_durable(lsn):
        yield AWAIT_SYNC
    if rollbacks != replica.rollbacks:
        raise PeerCannotServe
