"""Restarts of simulated nodes, with or without their data."""

from __future__ import annotations

from copy import deepcopy

from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World


def emptied(world: World, name: str) -> MemoryDisk:
    """Restart a running node with an empty disk, and return its previous disk."""
    world.stop(name)
    world.timeline.run(20.0)
    process = world.processes[name]
    own, process.disk = process.disk, MemoryDisk()
    world.start(name)
    return own


def restart(world, name):
    world.kill(name)
    world.start(name)
    world.timeline.run(5)


def restart_with_backup(world: World, name: str, stamp: str) -> MemoryDisk:
    """Return a copy of a node's disk. The node restarts afterwards, so its peers know that the copy is outdated."""
    world.kill(name)
    disk = deepcopy(world.processes[name].disk)
    disk.stamped = stamp
    world.start(name)
    return disk
