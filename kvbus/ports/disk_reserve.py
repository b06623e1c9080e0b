"""The names that plug-ins import for the disk reserve."""

from kvbus.ports.engine import SampledEngine, SizedEngine
from kvbus.store.disk_reserve import (
    FULL_DISK_ADVICE,
    FULL_DISK_REMEDIES,
    MAX_RESERVE_BYTES,
    DiskReserve,
    SpaceRequest,
    WriteKind,
    disk_usage,
    reserve_bytes_for,
    reserve_of,
    room_mib_of,
    space_shortages,
)

__all__ = [
    "FULL_DISK_ADVICE",
    "FULL_DISK_REMEDIES",
    "MAX_RESERVE_BYTES",
    "DiskReserve",
    "SampledEngine",
    "SizedEngine",
    "SpaceRequest",
    "WriteKind",
    "disk_usage",
    "reserve_bytes_for",
    "reserve_of",
    "room_mib_of",
    "space_shortages",
]
