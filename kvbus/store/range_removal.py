"""Removal of key ranges of any size in steps whose work and memory are bounded."""

from collections import deque
from collections.abc import Iterable

from kvbus.errors import CorruptionError
from kvbus.ports.background_sync import BackgroundSync
from kvbus.ports.engine import Engine
from kvbus.store.engine_ranges import read_slice

SLICE_KEYS = 128
"""The number of keys that one step of a replica's removal purges."""
MANY_KEYS = 4096
"""A replica that has moved away is removed by range deletions if it has this many keys.

A smaller one avoids them, because a range deletion blocks on an fsync and empties the row cache.
"""


def prepare_range_drop(engine: Engine) -> bool:
    """Return whether a step may call ``engine.drop_range`` now. If not, the caller must try again in a later step.

    ``drop_range`` commits all queued batches. If that commit failed, the rest of the step would not notice the
    rollback. The call is therefore allowed only when all batches are already durable. A busy node never reaches that
    state while it fsyncs in the background, so this function asks the engine to switch to blocking commits.
    """
    if engine.applied_lsn <= engine.durable_lsn:
        return True
    if isinstance(engine, BackgroundSync):
        engine.request_blocking_commits()
    return False


def has_slow_range_deletions(engine: Engine) -> bool:
    """Return whether ``engine.drop_range`` takes time in proportion to all data."""
    return getattr(engine, "has_slow_range_deletions", False)


class RangeRemoval:
    """Purges the keys of some ranges slice by slice, and switches to range deletions if there are many keys.

    A range deletion is possible only while no writes are queued, so the slices continue until that is the case. Nothing
    may write to the ranges meanwhile. After a failed log append, the caller must start a new removal. Corrupt ranges
    are always removed with range deletions.

    Args:
        engine: The storage engine.
        ranges: The inclusive start and the exclusive end of each range.
        slice_keys: The most keys that one step purges.
        many_keys: The number of keys from which range deletions are used.

    Attributes:
        purged: The number of keys that have been purged.
        needs_drop: Whether the ranges have turned out to be large or corrupt, so that they need range deletions.
    """

    def __init__(self, engine: Engine, ranges: Iterable[tuple[bytes, bytes]], slice_keys: int, many_keys: int) -> None:
        self._engine, self._slice_keys, self._many_keys = engine, slice_keys, many_keys
        # Each unfinished range, with the key at which it continues. Reading purged keys again would be slow.
        self._left = deque((start, end, start) for start, end in ranges)
        self.purged = 0
        self.needs_drop = False

    def step(self) -> bool:
        """Remove a slice or everything, and return whether nothing is left.

        Raises:
            ReadOnly: The disk is full.
        """
        if self.needs_drop and self.drop_ranges():
            return True
        keys: list[bytes] = []
        left = self._left.copy()
        while left and len(keys) < self._slice_keys:
            start, end, resume = left[0]
            try:
                pairs, has_more = read_slice(self._engine, resume, end, self._slice_keys - len(keys))
            except CorruptionError:
                self.needs_drop = True
                return self.drop_ranges()
            keys += [key for key, _ in pairs]
            if has_more:
                left[0] = start, end, keys[-1] + b"\0"
                break
            left.popleft()
        is_large = left and self.purged + len(keys) >= self._many_keys
        if is_large and not self.needs_drop and not has_slow_range_deletions(self._engine):
            # If the range deletion is not possible now, the next commit is likely to allow it.
            self.needs_drop = True
            return self.drop_ranges()
        if keys:
            self._engine.purge(keys)
        self._left, self.purged = left, self.purged + len(keys)
        return not left

    def drop_ranges(self) -> bool:
        """Remove the unfinished ranges without reading them, or return False if the engine cannot do that now.

        Raises:
            ReadOnly: The disk is full.
        """
        if (has_slow_range_deletions(self._engine) and not self.needs_drop) or not prepare_range_drop(self._engine):
            return False
        while self._left:
            # Include the keys that were already purged, so that later scans need not skip their tombstones.
            self._engine.drop_range(*self._left[0][:2])
            self._left.popleft()
        return True
