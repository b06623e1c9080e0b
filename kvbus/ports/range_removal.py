"""Removal of key ranges of any size in steps whose work and memory are bounded."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from kvbus.ports.background_sync import BackgroundSync
from kvbus.ports.engine import Engine
from kvbus.ports.engine_ranges import read_slice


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
    may write to the ranges meanwhile. After a failed log append, the caller must start a new removal.

    Args:
        engine: The storage engine.
        ranges: The inclusive start and the exclusive end of each range.
        slice_keys: The most keys that one step purges.
        many_keys: The number of keys from which range deletions are used.
    """

    def __init__(self, engine: Engine, ranges: Iterable[tuple[bytes, bytes]], slice_keys: int, many_keys: int) -> None:
        self._engine, self._slice_keys, self._many_keys = engine, slice_keys, many_keys
        # Each unfinished range, with the key at which it continues. Reading purged keys again would be slow.
        self._left = deque((start, end, start) for start, end in ranges)
        self._purged = 0
        self._may_wait = not has_slow_range_deletions(engine)

    def step(self) -> bool:
        """Remove a slice or everything, and return whether nothing is left.

        Raises:
            ReadOnly: The disk is full.
            CorruptionError: The data to remove is corrupt.
        """
        if self._purged >= self._many_keys and self.drop_ranges():
            return True
        keys: list[bytes] = []
        left = self._left.copy()
        while left and len(keys) < self._slice_keys:
            start, end, resume = left[0]
            pairs, has_more = read_slice(self._engine, resume, end, self._slice_keys - len(keys))
            keys += [key for key, _ in pairs]
            if has_more:
                left[0] = start, end, keys[-1] + b"\0"
                break
            left.popleft()
        if left and self._purged + len(keys) >= self._many_keys:
            if self.drop_ranges():
                return True
            if self._may_wait:
                # The next commit is likely to allow the range deletion.
                self._may_wait = False
                return False
        if keys:
            self._engine.purge(keys)
        self._left, self._purged = left, self._purged + len(keys)
        return not left

    def drop_ranges(self) -> bool:
        """Remove the unfinished ranges without reading them. Return False if the engine cannot do that now.

        Raises:
            ReadOnly: The disk is full.
        """
        if has_slow_range_deletions(self._engine) or not prepare_range_drop(self._engine):
            return False
        while self._left:
            # Include the keys that were already purged, so that later scans need not skip their tombstones.
            self._engine.drop_range(*self._left[0][:2])
            self._left.popleft()
        return True
