"""A k-way merge of sorted runs that keeps only one chunk of each run in memory. This module performs no I/O."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence

Chunk = tuple[list[bytes], list[bytes]]
"""Keys in ascending order, and their records."""


class _Cursor:
    """A cursor over one run. ``at`` is the next unread position in the current chunk."""

    __slots__ = ("at", "chunks", "keys", "records")

    def __init__(self, chunks: Iterator[Chunk]) -> None:
        self.chunks = chunks
        self.keys: list[bytes] = []
        self.records: list[bytes] = []
        self.at = 0

    def has_entries(self) -> bool:
        """Fetch the next chunk if the current one is exhausted, and return whether any entries remain."""
        while self.at >= len(self.keys):
            chunk = next(self.chunks, None)
            if chunk is None:
                return False
            self.keys, self.records = chunk
            self.at = 0
        return True

    def read_through(self, bound: bytes) -> Chunk:
        """Consume and return the current chunk's entries with keys up to and including ``bound``."""
        begin = self.at
        self.at = end = bisect_right(self.keys, bound, begin)
        return self.keys[begin:end], self.records[begin:end]


def merge(runs: Sequence[Iterable[Chunk]]) -> Iterator[Chunk]:
    """Merge ``runs``, given newest first, into non-empty chunks. For equal keys, the newest run wins."""
    cursors = [_Cursor(iter(run)) for run in runs]
    while cursors := [cursor for cursor in cursors if cursor.has_entries()]:
        bound = min(cursor.keys[-1] for cursor in cursors)
        parts = [cursor.read_through(bound) for cursor in cursors if cursor.keys[cursor.at] <= bound]
        if len(parts) == 1:
            yield parts[0]
            continue
        newest: dict[bytes, bytes] = {}
        for keys, records in reversed(parts):
            newest.update(zip(keys, records, strict=True))
        merged = sorted(newest)
        yield merged, list(map(newest.__getitem__, merged))
