"""The start-up check that a keyspace with data keeps its mode, on an engine with a corrupt table."""

import pytest

from kvbus.core.keyspace import Keyspace
from kvbus.errors import CorruptionError
from kvbus.node.assembly import has_keys
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions
from tests.unit.storage.lsm_workload import opened, settle

ADDED = Keyspace(name="added", mode="cp")


def engine_with_corrupt_table():
    """Return an engine whose only table is unreadable, and spans partition 0 of the added keyspace."""
    disk, options = MemoryDisk(), EngineOptions(memory_bytes=1 << 20)
    engine, worker = opened(disk, options)
    engine.apply([b"\0", ADDED.engine_head(0) + b"z"], [b"first", b"last"])
    engine.flush()
    settle(engine, worker)
    engine.close()
    for name, file in disk.files.items():
        if name.startswith("table-"):
            file.data[-5] ^= 0xFF
    engine, _ = opened(disk.kill(), options)
    with pytest.raises(CorruptionError):
        engine.get(ADDED.engine_head(0))
    return engine


def test_a_corrupt_table_does_not_stop_a_start_with_a_new_keyspace():
    assert not has_keys(engine_with_corrupt_table(), ADDED, partitions=4)


def test_keys_behind_a_corrupt_table_are_found():
    engine = engine_with_corrupt_table()
    engine.apply([ADDED.engine_head(3) + b"key"], [b"record"])
    assert has_keys(engine, ADDED, partitions=4)
