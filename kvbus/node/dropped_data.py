"""Removal of the records of dropped keyspaces from the storage engine."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from math import inf
from struct import pack

from kvbus.core.keyspace import AFTER_KEYS, ENGINE_HEAD_BYTES, DroppedKeyspace, after_partition, key_range
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.engine import Engine, ForcedRangeDeletion
from kvbus.store.engine_ranges import iterate
from kvbus.store.range_removal import RangeRemoval, has_slow_range_deletions, prepare_range_drop

_CHECK_SECONDS = 10.0
_RETRY_SECONDS, _READ_ONLY_SECONDS = 0.02, 1.0
_PURGED_KEYS = 4096
"""The number of keys removed in one step on an engine whose range deletions are slow."""
_DROPPED_RANGES = 8
"""The number of range deletions in one step. Each of them waits for an fsync."""
_RECEIPT_PARTITION = 1 << 15


class DroppedKeyspaceCleaner:
    """Removes the records at start-up, after each topology change, and periodically.

    The periodic check finds late writes from members that had not learnt of the drop.

    Attributes:
        check_at: The time at which the next check is due.
    """

    def __init__(self, engine: Engine, topology: Topology) -> None:
        self._engine = engine
        # A disk can be too full for any flush or compaction. Only a drop can then make the engine writable again.
        self._forced_drop = engine.force_drop_range if isinstance(engine, ForcedRangeDeletion) else None
        self._topology = topology
        self.check_at = -inf
        # The key at which a check that takes several steps continues.
        self._resume_at = b""

    def step(self, tick: Tick, out: Effects) -> None:
        """Remove the records. Call this before the modes write, if a check is due or the topology changed."""
        engine = self._engine
        if tick.topology_changed:
            self.check_at, self._resume_at = tick.now, b""
        drop_range = self._forced_drop if engine.read_only else engine.drop_range
        if drop_range is None:
            return
        # Check first whether any records are left, because ``prepare_range_drop`` can switch the node to slower,
        # blocking commits.
        remaining = list(islice(self._remaining(), _DROPPED_RANGES))
        if remaining and has_slow_range_deletions(engine):
            with suppress(ReadOnly):
                out.commit = True
                dropped, start, end = remaining[0]
                if RangeRemoval(engine, [(start, end)], _PURGED_KEYS, _PURGED_KEYS).step():
                    _log_removal(dropped, out)
            self.check_at = tick.now + _RETRY_SECONDS
            out.wake(self.check_at)
            return
        if remaining and not prepare_range_drop(engine):
            out.wake(tick.now + _RETRY_SECONDS)
            return
        self.check_at, self._resume_at = tick.now + _CHECK_SECONDS, b""
        try:
            for _, start, end in remaining:
                drop_range(start, end)
        except ReadOnly:
            self.check_at = tick.now + _READ_ONLY_SECONDS
            return
        for dropped in dict.fromkeys(dropped for dropped, _, _ in remaining):
            _log_removal(dropped, out)
        if len(remaining) == _DROPPED_RANGES:
            self.check_at, (_, _, self._resume_at) = tick.now + _RETRY_SECONDS, remaining[-1]
            out.wake(self.check_at)

    def _remaining(self) -> Iterator[tuple[DroppedKeyspace, bytes, bytes]]:
        """Yield the keyspace, the start and the end of each range that still has records, in key order."""
        for dropped in sorted(self._topology.state.dropped, key=lambda each: each.space):
            for start, end in self._ranges(dropped):
                if self._first_key(start, end):
                    yield dropped, start, end

    def _ranges(self, dropped: DroppedKeyspace) -> Iterator[tuple[bytes, bytes]]:
        """Yield the ranges to remove. A switched keyspace keeps its receipts in its first generation.

        Short receipts follow all partitions, and long receipts follow the user keys of their partition.
        """
        start, end = key_range(dropped.space)
        start = max(start, self._resume_at)
        if dropped.space in self._topology.origin_spaces.values() and self._topology.partitions <= _RECEIPT_PARTITION:
            at, end = max(start, pack(">IH", dropped.space, 0)), pack(">IH", dropped.space, _RECEIPT_PARTITION)
            while dropped.mode == "cp" and (head := self._first_key(at, end)[:ENGINE_HEAD_BYTES]):
                at = after_partition(head)
                if self._first_key(head + AFTER_KEYS, at):
                    yield start, head + AFTER_KEYS
                    start = at
        yield start, end

    def _first_key(self, start: bytes, end: bytes) -> bytes:
        """Return the first key of a range, ``b""`` if the range is empty, or ``start`` if it is corrupt."""
        try:
            return next((key for key, _ in iterate(self._engine, start, end)), b"")
        except CorruptionError:
            return start


def _log_removal(dropped: DroppedKeyspace, out: Effects) -> None:
    """Log why the records were removed, because a keyspace of the same name is still in use after a switch."""
    cause = dropped.cause or "dropped"
    out.trace(
        "dropped_keyspace_removed", keyspace=dropped.name, cause=cause, mode=dropped.mode, generation=dropped.generation
    )
