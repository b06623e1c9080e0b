"""An AP replica on the memory engine."""

from kvbus.core.metrics import Metrics
from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex
from kvbus.plugins import engine_plugin
from kvbus.ports.engine import Engine, EngineSettings
from kvbus.sim.disk import MemoryDisk
from kvbus_modes.ap.frames import write_payload
from kvbus_modes.ap.replica.store import Replica
from kvbus_modes.ap.versions.siblings import EpochLease
from tests.workers import NO_WORKER

HEADS = [b"space" + bytes([number]) for number in range(3)]


def new_engine() -> Engine:
    return engine_plugin("memory")(MemoryDisk(), EngineSettings(), worker=NO_WORKER, clock=float)


def new_replica() -> Replica:
    return Replica(new_engine(), Metrics(), EpochLease(NodeIndex(0), 1, 2))


def write(replica: Replica, keys: list[bytes], records: list[bytes], *, is_known: bool = True) -> None:
    previous = replica.multi_get(keys) if is_known else None
    replica.store(keys, records, write_payload(keys, records), previous, Effects())
