"""The grace period and the record counts for tests of tombstone collection."""

from kvbus.sim.world import World

GRACE_SECONDS = 4.0


def stored(world: World) -> dict[str, int]:
    """Return the number of records on each running node, including tombstones and expired records."""
    return {
        name: sum(1 for _ in process.engine.scan(b"", b"\xff" * 40))
        for name, process in world.processes.items()
        if process.is_up
    }
