"""Puts and causal contexts for the tests of versions."""

from kvbus_modes.ap.versions.context import Dot, join_all
from kvbus_modes.ap.versions.siblings import EpochLease, coordinate

CAP = 100


def put(
    current: bytes | None, lease: EpochLease, context: bytes | None = b"", value: bytes | None = b"v", cap: int = CAP
) -> tuple[bytes, bytes]:
    return coordinate(current, context, value, None, 5, lease, cap)


def context_of(*dots: Dot) -> bytes:
    return join_all((), dots).to_bytes()


def copy_of(lease: EpochLease) -> EpochLease:
    copy = EpochLease(lease.server, lease.next_epoch, lease.last_epoch)
    copy.floor = lease.floor
    return copy
