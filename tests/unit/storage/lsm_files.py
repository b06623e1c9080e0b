"""The files of a small LSM engine, for tests that corrupt them."""

from pathlib import Path

from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions
from tests.unit.storage.lsm_workload import State, opened, settle, state_of

OPTIONS = EngineOptions(
    memory_bytes=1 << 20, block_bytes=64, table_bytes=1024, level0_runs=2, level1_bytes=1 << 20, compression="lz4"
)
ABSENT = [b"", b"a/0x", b"b", b"k", b"zz"]
Contents = dict[str, bytes]


def small_directory() -> tuple[Contents, State]:
    """Return the files and the data of an engine with tables in two levels, a hidden range and a sealed log."""
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    for first in (0, 2):
        numbers = range(first, first + 4)
        engine.apply([b"a/%d" % number for number in numbers], [b"%d" % number * 9 for number in numbers])
        engine.flush()
        settle(engine, worker)
    engine.apply([b"b/1", b"b/22"], [b"", b"long" * 12])
    engine.purge([b"a/3"])
    engine.flush()
    # The memtable is flushed and its segment is deleted. The following compaction never finishes.
    assert worker.work()
    assert worker.work()
    engine.drop_range(b"a/4", b"a/5")
    engine.apply([b"b/1", b"c"], [b"one", b"sea"])
    engine.purge([b"a/0"])
    engine.commit()
    engine.apply([b"d"], [b"dee"])
    engine.close()
    assert len({table for table in disk.list() if table.startswith("table-")}) == 2
    return contents(disk), state_of(opened(disk.kill(), OPTIONS)[0])


def contents(disk: MemoryDisk) -> Contents:
    return {name: disk.read(name) for name in disk.list()}


def disk_of(files: Contents) -> MemoryDisk:
    disk = MemoryDisk()
    for name, data in files.items():
        disk.create(name).append(data)
        disk.sync(name)
    disk.sync_folder()
    return disk


def flip_file_byte(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 0xFF
    path.write_bytes(data)
