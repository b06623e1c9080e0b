"""A subprocess that loads an engine with a worker, reads from it and reports its progress.

Usage: ``loading_process.py FOLDER MEMORY_BYTES KEYS``. Each output line has the phase and the engine's own estimate of
its memory use. The last phase is ``done``.
"""

import asyncio
import os
import sys
from random import Random

from kvbus.runtime.disk.os_disk import OsDisk
from kvbus.runtime.process_worker import ProcessWorker
from kvbus_storage import EngineOptions, LsmEngine, open_lsm

VALUE_BYTES = 100
_BATCH = 256
_READS = 300_000
_SCANNED = 64


def key_of(number: int) -> bytes:
    """Return a 16-byte key. Consecutive numbers map to keys that are far apart."""
    return b"%016x" % (number * 0x9E3779B97F4A7C15 % 2**64)


def report(phase: str, engine: LsmEngine) -> None:
    """Print the phase and the engine's memory use."""
    os.write(1, f"{phase} {engine.stats()['memory_bytes']}\n".encode())


async def load(engine: LsmEngine, keys: int) -> None:
    """Write every key once, at the rate that the engine's throttling allows, as a node does."""
    noise = Random(1).randbytes(1 << 20)
    for begin in range(0, keys, _BATCH):
        numbers = range(begin, min(begin + _BATCH, keys))
        places = [number * 7919 % (len(noise) - VALUE_BYTES) for number in numbers]
        engine.apply([key_of(number) for number in numbers], [noise[at : at + VALUE_BYTES] for at in places])
        engine.commit()
        await asyncio.sleep(engine.rest_seconds)
        if begin % (_BATCH * 256) == 0:
            report("load", engine)


async def read(engine: LsmEngine, keys: int) -> None:
    """Read random keys and ranges until the block cache is full."""
    random = Random(2)
    for begin in range(0, _READS, _BATCH):
        assert None not in engine.multi_get([key_of(random.randrange(keys)) for _ in range(_BATCH)])
        start = random.randrange(2**64 - 2**56)
        for _ in engine.scan(b"%016x" % start, b"%016x" % (start + _SCANNED * 2**64 // keys)):
            pass
        engine.compact_due()
        await asyncio.sleep(0)
        if begin % (_BATCH * 64) == 0:
            report("read", engine)


async def run(folder: str, memory_bytes: int, keys: int) -> None:
    engine = open_lsm(OsDisk(folder), EngineOptions(memory_bytes=memory_bytes), ProcessWorker())
    report("open", engine)
    await load(engine, keys)
    engine.flush()
    await read(engine, keys)
    report("done", engine)
    # The test kills the process.
    await asyncio.sleep(3600)


if __name__ == "__main__":
    asyncio.run(run(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
