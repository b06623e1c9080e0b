"""Restarts of simulated nodes, with or without their data."""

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


def start_with(world: World, name: str, disk: MemoryDisk | None) -> None:
    """Start a stopped node. A ``disk`` replaces its own, and the peers accept the new directory without a wait."""
    if disk is not None:
        world.processes[name].disk = disk
        world.skip_directory_wait()
    world.start(name)


def restart(world: World, name: str, disk: MemoryDisk | None = None, *, run_seconds: float = 5) -> None:
    """Kill a node and start it again, as :func:`start_with` does."""
    world.kill(name)
    start_with(world, name, disk)
    if run_seconds:
        world.timeline.run(run_seconds)


def restart_with_backup(world: World, name: str, stamp: str) -> MemoryDisk:
    """Return a copy of a node's disk. The node restarts afterwards, so its peers know that the copy is outdated."""
    world.kill(name)
    disk = deepcopy(world.processes[name].disk)
    disk.stamped = stamp
    world.start(name)
    return disk
