"""Reads the records of typed keyspaces. The siblings of a record are folded into one value (see :mod:`typed`)."""

from math import inf

from kvbus.core.typed.values import encode_value
from kvbus.errors import Corrupt
from kvbus_modes.ap.versions.typed import fold


def read_typed(record: bytes | None, wall_ms: int) -> tuple[list[bytes], list[int | None]]:
    """Return the encoded value and its remaining TTL in ms, each in a list that is empty if the key does not exist.

    Raises:
        Corrupt: The record does not hold a valid state.
    """
    try:
        state = fold(record, wall_ms)
    except ValueError as cause:
        raise unreadable_state(cause) from cause
    if not state.exists:
        return [], []
    return [encode_value(state.typed_value())], [None if state.expiry_ms == inf else int(state.expiry_ms) - wall_ms]


def unreadable_state(cause: ValueError) -> Corrupt:
    """Return the error for a record whose state cannot be decoded."""
    return Corrupt(f"the key's record cannot be read ({cause}); upgrade kvbus on this node, or restore a backup")
