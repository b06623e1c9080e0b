"""The start of a simulated cluster."""

from kvbus.ports.disk import NEW_CLUSTER_NAME
from kvbus.sim.disk import MemoryDisk
from kvbus.sim.world import World


def settled_world(*arguments, run_seconds=None, **options) -> World:
    """Return a ``World`` whose nodes are connected, and which has then run for ``run_seconds``."""
    world = World(*arguments, **options)
    world.settle()
    if run_seconds is not None:
        world.timeline.run(run_seconds)
    return world


def founding_disk() -> MemoryDisk:
    """Return an empty disk on which an operator has allowed a new cluster."""
    disk = MemoryDisk()
    disk.replace(NEW_CLUSTER_NAME, b"")
    return disk
