"""Positions in the history of one Raft group. Source: FORMATS.md, "History records".

A log index alone does not identify a place in a history. After all replicas have been rolled back, new entries take
the indexes of the undone ones, and a reader that continued from its index would skip them. A position therefore has a
checksum of its *anchor*, which is the newest record up to its index. The checksum still matches if the rollback has
undone no change before the position, and has put no new one there.

A position without an anchor has the low bits of the history's start time instead. A new feed gets one for an index that
the node has not applied yet, and the stored cursors of version 0.11.0 have no others.
"""

from struct import pack
from typing import NamedTuple
from zlib import crc32

_TAG_BITS = 20
_TAG_MASK = (1 << _TAG_BITS) - 1
_IS_ANCHORED = 1 << 62
MAX_INDEX = (_IS_ANCHORED >> _TAG_BITS) - 1


class Anchor(NamedTuple):
    """The identity of a record. Both fields are 0 before a history's first record."""

    log_index: int
    time_ms: int


def position_of(index: int, started_ms: int, anchor: Anchor | None) -> int:
    """Return the position after the entry at ``index``, in the history that started at ``started_ms``."""
    if anchor is None:
        return index << _TAG_BITS | started_ms & _TAG_MASK
    return _IS_ANCHORED | index << _TAG_BITS | crc32(pack("<3Q", started_ms, *anchor)) & _TAG_MASK


def index_of(position: int) -> int:
    """Return the log index of a position. Positions themselves have no order."""
    return (position & ~_IS_ANCHORED) >> _TAG_BITS


def is_anchored(position: int) -> bool:
    return bool(position & _IS_ANCHORED)
