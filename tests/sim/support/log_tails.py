"""The loss of the last records of a simulated node's commit log."""

from kvbus.sim.world import World
from kvbus_storage.log.format import HEADER_BYTES
from tests.sim.support.rebalancing import flush


def lose_tail(world: World, name: str, kept: float, *, flushes: bool = True) -> None:
    """Restart a node with only the fraction ``kept`` of the log records that it wrote since its last flush."""
    if flushes:
        flush(world, name)
    world.kill(name)
    files = world.processes[name].disk.files
    # The newest segment may be a blank spare. A node that has only loaded tables has no segment.
    for path in sorted(path for path in files if path.startswith("log-0") and any(files[path].data))[-1:]:
        files[path].shorten(HEADER_BYTES + int((len(files[path].data.rstrip(b"\0")) - HEADER_BYTES) * kept))
    world.start(name)
