"""Removal of the records of dropped keyspaces from the storage engine."""

from __future__ import annotations

from contextlib import suppress
from math import inf
from struct import pack

from kvbus.core.keyspace import key_range
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.engine import Engine
from kvbus.ports.engine_ranges import iterate
from kvbus.ports.range_removal import RangeRemoval, has_slow_range_deletions, prepare_range_drop

_CHECK_SECONDS = 10.0
_RETRY_SECONDS = 0.02
_PURGED_KEYS = 4096
"""The number of keys removed in one step on an engine whose range deletions are slow."""
_RECEIPT_PARTITION = 1 << 15


class DroppedKeyspaceCleaner:
    """Removes the records at start-up, after each topology change, and periodically.

    The periodic check finds late writes from members that had not learnt of the drop.

    Attributes:
        check_at: The time at which the next check is due.
    """

    def __init__(self, engine: Engine, topology: Topology) -> None:
        self._engine = engine
        self._topology = topology
        self.check_at = -inf

    def step(self, tick: Tick, out: Effects) -> None:
        """Remove the records. Call this before the modes write, if a check is due or the topology changed."""
        engine = self._engine
        if tick.topology_changed:
            self.check_at = tick.now
        if engine.read_only:
            return
        # Check first whether any records are left, because ``prepare_range_drop`` can switch the node to slower,
        # blocking commits.
        remaining = [each for each in self._topology.state.dropped if self._may_have_keys(*self._range(each.space))]
        if remaining and has_slow_range_deletions(engine):
            with suppress(ReadOnly):
                out.commit = True
                if RangeRemoval(engine, [self._range(remaining[0].space)], _PURGED_KEYS, _PURGED_KEYS).step():
                    out.trace("dropped_keyspace_removed", keyspace=remaining[0].name)
            self.check_at = tick.now + _RETRY_SECONDS
            out.wake(self.check_at)
            return
        if remaining and not prepare_range_drop(engine):
            out.wake(tick.now + _RETRY_SECONDS)
            return
        self.check_at = tick.now + _CHECK_SECONDS
        for dropped in remaining:
            try:
                engine.drop_range(*self._range(dropped.space))
            except ReadOnly:
                return
            out.trace("dropped_keyspace_removed", keyspace=dropped.name)

    def _range(self, space: int) -> tuple[bytes, bytes]:
        """Return the keys to remove. A switched keyspace keeps its receipts in its first generation."""
        start, end = key_range(space)
        is_shared = space in self._topology.origin_spaces.values() and self._topology.partitions <= _RECEIPT_PARTITION
        return start, pack(">IH", space, _RECEIPT_PARTITION) if is_shared else end

    def _may_have_keys(self, start: bytes, end: bytes) -> bool:
        try:
            return next(iterate(self._engine, start, end), None) is not None
        except CorruptionError:
            return True
