"""The comparison of the nodes' time indexes with full scans, throughout a run."""

from contextlib import suppress
from functools import partial
from random import Random
from typing import Protocol, cast

from kvbus.errors import CorruptionError
from kvbus.sim.world import World
from kvbus.store.time_index import TimeIndex

_POLL_SECONDS = 0.25


class _IndexedMode(Protocol):
    @property
    def time_index(self) -> TimeIndex: ...


def assert_time_indexes(world: World, random: Random) -> None:
    """Check one random partition of every running node, now and periodically for the rest of the run."""
    for process in world.processes.values():
        # A full disk rolls the commit log back at once, but a mode resets its index only in the next step.
        if process.is_up and not process.engine.read_only:
            node = process.node
            keyspace = random.choice(list(node.keyspaces.values()))
            head = keyspace.engine_head(random.randrange(node.topology.partitions))
            with suppress(CorruptionError):
                cast("_IndexedMode", node.modes[keyspace.mode]).time_index.check_against_scan(head)
    world.timeline.at(world.timeline.now + _POLL_SECONDS, partial(assert_time_indexes, world, random))
