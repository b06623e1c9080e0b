"""Helpers that find out which data would survive if every node lost power now."""

from random import Random

from kvbus.plugins import engine_plugin
from kvbus.ports.engine import EngineSettings
from kvbus.ports.raft_log import RaftLog
from tests.sim.support.bench import Bench
from tests.workers import NO_WORKER


def durable_copies(world: Bench, value: bytes) -> int:
    """Count the nodes that would recover ``value``, from a record or a Raft entry, after a power failure now."""
    copies = 0
    for disk in world.disks:
        for path, file in (image := disk.crash(Random(0))).files.items():
            # In the worst case, a power failure loses every byte that was not synced.
            file.data[:] = disk.files[path].data[: disk.files[path].synced]
        engine = engine_plugin("memory")(image, EngineSettings(), worker=NO_WORKER, clock=float)
        records = [record for _, record in engine.scan(b"", b"\xff" * 40)]
        copies += any(value in each for each in (*records, *_entries(engine.raft_log)))
    return copies


def _entries(log: RaftLog) -> list[bytes]:
    """Return the entries of all Raft groups. A restarted node applies those that are committed."""
    return [
        entry for group in log.groups() for entry in log.entries(group, log.first_index(group), log.last_index(group))
    ]
