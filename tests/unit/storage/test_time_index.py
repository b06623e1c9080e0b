"""The time index of the LSM engine's tables: its cost, old tables, corruption and rollbacks."""

import pytest

from kvbus.core.keyspace import AFTER_KEYS
from kvbus.errors import CorruptionError, ReadOnly
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions
from kvbus_storage.table.format import FOOTER_BYTES, decode_footer, table_number
from kvbus_storage.table.table import Table
from kvbus_storage.tools.table_inspection import inspect_table
from tests.timed_records import HEADS, dead_keys, open_index, record, store, written_keys
from tests.unit.storage.lsm_workload import opened

HEAD, OPTIONS = HEADS[0], EngineOptions()
KEYS = [HEAD + b"%05d" % number for number in range(3000)]
DEAD = KEYS[500::1000]
RECORDS = dict.fromkeys(KEYS, record(1000, 1)) | dict.fromkeys(DEAD, record(10, 5))


@pytest.fixture
def blocks_read(monkeypatch):
    blocks, entries = [], Table.entries
    monkeypatch.setattr(Table, "entries", lambda table, block: blocks.append(block) or entries(table, block))
    return blocks


def flushed(records=RECORDS, *, is_indexed=True):
    """Return a disk with one table, and the table's name."""
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    if is_indexed:
        open_index(engine)
    engine.apply(list(records), list(records.values()))
    engine.flush()
    worker.drain()
    engine.close()
    (name,) = (name for name in disk.list() if table_number(name))
    return disk, name


def restarted(disk):
    engine, _ = opened(disk, OPTIONS)
    return engine, open_index(engine)


def flip(disk, name, offset):
    data = bytearray(disk.read(name))
    data[offset] ^= 0xFF
    disk.replace(name, bytes(data))


def test_searches_after_a_restart_read_only_the_blocks_that_match(blocks_read):
    _, index = restarted(flushed()[0])
    assert dead_keys(index, HEAD, 10) == written_keys(index, HEAD, HEAD + AFTER_KEYS, 5) == DEAD
    assert len(blocks_read) == 2 * len(DEAD)


def test_block_of_a_purged_record_is_read_only_once(blocks_read):
    engine, index = restarted(flushed()[0])
    engine.purge(DEAD)
    assert dead_keys(index, HEAD, 10) == dead_keys(index, HEAD, 999) == []
    assert len(blocks_read) == len(DEAD)


def test_table_without_a_time_index_is_scanned_once_in_short_reads(blocks_read):
    _, index = restarted(flushed(is_indexed=False)[0])
    index.read_dead(HEAD, 10)
    assert len(blocks_read) < 20
    assert dead_keys(index, HEAD, 10) == written_keys(index, HEAD, HEAD + AFTER_KEYS, 5) == DEAD
    blocks_read.clear()
    assert (dead_keys(index, HEAD, 10), len(blocks_read)) == (DEAD, len(DEAD))


@pytest.mark.parametrize("bytes_before_footer", [1, 8, 20, 100])
def test_corrupt_time_index_is_reported_and_hides_no_record(bytes_before_footer, caplog):
    disk, name = flushed()
    intact = inspect_table(disk.open(name), name, limit=1, keys=False)
    assert (list(intact.damage), intact.fields["partitions in time index"]) == ([], 1)
    flip(disk, name, -FOOTER_BYTES - bytes_before_footer)
    (damage,) = inspect_table(disk.open(name), name, limit=1, keys=False).damage
    assert "time index" in str(damage)
    _, index = restarted(disk)
    assert dead_keys(index, HEAD, 10) == written_keys(index, HEAD, HEAD + AFTER_KEYS, 5) == DEAD
    assert caplog.text.count("without its time index") == 1


def test_table_that_cannot_be_opened_is_not_reported_as_empty():
    disk, name = flushed()
    flip(disk, name, decode_footer(disk.read(name)[-FOOTER_BYTES:]).index_offset)
    _, index = restarted(disk)
    with pytest.raises(CorruptionError):
        index.read_dead(HEAD, 10)
    with pytest.raises(CorruptionError):
        index.read_written(HEAD, HEAD + AFTER_KEYS, 5)


def test_malformed_record_does_not_fail_a_flush(caplog):
    engine, _ = restarted(flushed({KEYS[0]: b"short"})[0])
    assert engine.get(KEYS[0]) == b"short"
    assert "malformed record" in caplog.text


def test_record_is_found_again_after_its_purge_was_rolled_back():
    disk, _ = flushed()
    engine, index = restarted(disk)
    engine.purge(DEAD)
    assert dead_keys(index, HEAD, 10) == []
    disk.capacity_bytes = 0
    with pytest.raises(ReadOnly):
        engine.commit()
    index.reset()
    assert dead_keys(index, HEAD, 10) == DEAD


def test_number_of_spans_grows_far_slower_than_the_records(monkeypatch):
    monkeypatch.setattr("kvbus.store.expiry_spans._CHUNK_RECORDS", 2)
    monkeypatch.setattr("kvbus.store.expiry_spans._SPAN_DIVISOR", 8)
    engine, index = restarted(MemoryDisk())
    store(engine, index, RECORDS)
    assert dead_keys(index, HEAD, 10) == DEAD
    assert len(index._spans[HEAD]._starts) < 70
