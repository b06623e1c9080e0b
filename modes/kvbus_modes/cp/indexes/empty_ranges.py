"""A replica's memory of the ranges in which an index has no entries.

A queue deletes the first entries of an index all the time. Until a compaction removes their tombstones, each query of
the first entries would have to skip all of them again.
"""

from bisect import bisect_left
from collections.abc import Iterable

_MAX_RANGES = 8


class EmptyRanges:
    """Maps the inclusive start of each range to its exclusive end, from the least to the most recently used."""

    def __init__(self) -> None:
        self._ends: dict[bytes, bytes] = {}

    def around(self, key: bytes) -> tuple[bytes, bytes]:
        """Return a known empty range that includes ``key``, or else the range of no keys at ``key``."""
        return next(((low, high) for low, high in self._ends.items() if low <= key < high), (key, key))

    def add(self, low: bytes, high: bytes) -> None:
        self._ends.pop(low, None)
        self._ends[low] = high
        if len(self._ends) > _MAX_RANGES:
            del self._ends[next(iter(self._ends))]

    def shorten(self, inserted: Iterable[bytes]) -> None:
        """End each range at the first of the ``inserted`` keys that it includes."""
        keys = sorted(inserted)
        for low, high in self._ends.items():
            if (at := bisect_left(keys, low)) < len(keys):
                self._ends[low] = min(high, keys[at])
