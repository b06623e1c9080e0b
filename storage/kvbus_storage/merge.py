"""A k-way merge of sorted runs that keeps only one chunk of each run in memory. This module performs no I/O."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence

Chunk = tuple[list[bytes], list[bytes]]
"""Keys in ascending order, and their records."""


class _Cursor:
    """A cursor over one run. The entries of the current chunk from ``low`` to ``high`` are unread."""

    __slots__ = ("chunks", "high", "keys", "low", "records")

    def __init__(self, chunks: Iterator[Chunk]) -> None:
        self.chunks = chunks
        self.keys: list[bytes] = []
        self.records: list[bytes] = []
        self.low = self.high = 0

    def has_entries(self) -> bool:
        """Fetch the next chunk if the current one is exhausted, and return whether any entries remain."""
        while self.low == self.high:
            chunk = next(self.chunks, None)
            if chunk is None:
                return False
            self.keys, self.records = chunk
            self.low, self.high = 0, len(self.keys)
        return True

    def read_through(self, bound: bytes) -> Chunk:
        """Consume and return the current chunk's entries with keys up to and including ``bound``."""
        begin = self.low
        self.low = end = bisect_right(self.keys, bound, begin)
        return self.keys[begin:end], self.records[begin:end]

    def read_down_to(self, bound: bytes) -> Chunk:
        """Consume and return the current chunk's entries with keys from ``bound`` on."""
        end = self.high
        self.high = begin = bisect_left(self.keys, bound, 0, end)
        return self.keys[begin:end], self.records[begin:end]


def merge(runs: Sequence[Iterable[Chunk]], *, reverse: bool = False) -> Iterator[Chunk]:
    """Merge ``runs``, given newest first, into non-empty chunks. For equal keys, the newest run wins.

    With ``reverse``, the runs and the result begin with their last chunk. The keys within a chunk still ascend.
    """
    cursors = [_Cursor(iter(run)) for run in runs]
    while cursors := [cursor for cursor in cursors if cursor.has_entries()]:
        if reverse:
            bound = max(cursor.keys[0] for cursor in cursors)
            parts = [cursor.read_down_to(bound) for cursor in cursors if cursor.keys[cursor.high - 1] >= bound]
        else:
            bound = min(cursor.keys[-1] for cursor in cursors)
            parts = [cursor.read_through(bound) for cursor in cursors if cursor.keys[cursor.low] <= bound]
        if len(parts) == 1:
            yield parts[0]
            continue
        newest: dict[bytes, bytes] = {}
        for keys, records in reversed(parts):
            newest.update(zip(keys, records, strict=True))
        merged = sorted(newest)
        yield merged, list(map(newest.__getitem__, merged))
