"""Removal of the records of dropped keyspaces from the storage engine."""

from __future__ import annotations

from math import inf

from kvbus.core.keyspace import key_range
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.ports.engine import Engine

_CHECK_SECONDS = 10.0
_RETRY_SECONDS = 0.02


class DroppedData:
    """Removes the records at start-up, after each topology change, and periodically.

    The periodic check finds late writes from members that had not learnt of the drop.
    """

    def __init__(self, engine: Engine, topology: Topology) -> None:
        self._engine = engine
        self._topology = topology
        self._check_at = -inf

    def step(self, tick: Tick, out: Effects) -> None:
        """Remove the records if a check is due. Call this before the modes write anything in the tick."""
        engine = self._engine
        if tick.is_renewed:
            self._check_at = tick.now
        if tick.now < self._check_at or engine.read_only:
            return
        # drop_range also commits all queued writes. If that commit failed, the code that queued them would not be
        # notified, so wait until nothing is queued.
        if engine.applied_lsn > engine.durable_lsn:
            out.wake(tick.now + _RETRY_SECONDS)
            return
        self._check_at = tick.now + _CHECK_SECONDS
        for dropped in self._topology.state.dropped:
            start, end = key_range(dropped.space)
            if self._may_have_keys(start, end):
                try:
                    engine.drop_range(start, end)
                except ReadOnly:
                    return
                out.trace("dropped_keyspace_removed", keyspace=dropped.name)

    def _may_have_keys(self, start: bytes, end: bytes) -> bool:
        try:
            return next(self._engine.scan(start, end), None) is not None
        except CorruptionError:
            return True
