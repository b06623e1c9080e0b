"""An LSM engine with known tables."""

from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, LsmEngine
from tests.unit.storage.lsm_workload import LateWorker, opened

PLAIN = EngineOptions(memory_bytes=1 << 20)


def put(engine: LsmEngine, *keys: bytes, record: bytes = b"v") -> None:
    engine.apply(keys, [record] * len(keys))
    engine.commit()


def flushed(*batches: tuple[bytes, ...], options: EngineOptions = PLAIN) -> tuple[MemoryDisk, LsmEngine, LateWorker]:
    """Return an engine with a table for each of ``batches``."""
    disk = MemoryDisk()
    engine, worker = opened(disk, options)
    for number, keys in enumerate(batches):
        put(engine, *keys, record=b"%d" % number)
        engine.flush()
        worker.drain()
    return disk, engine, worker
