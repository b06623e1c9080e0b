"""Unreadable sectors are reported as corruption, and they stop neither the node nor its worker."""

from dataclasses import replace

import pytest

from kvbus.errors import CorruptionError
from kvbus.sim.disk import MemoryDisk
from tests.unit.storage.lsm_files import ABSENT, OPTIONS, disk_of, small_directory
from tests.unit.storage.lsm_workload import HIGHEST, LOWEST, TINY, State, opened, settle


def damage_seen(disk: MemoryDisk, expected: State) -> list[str]:
    """Open the engine, check that everything readable is correct, and return the paths of the corrupt files."""
    try:
        engine, _ = opened(disk, OPTIONS)
    except CorruptionError as error:
        return [error.path]
    seen: list[str] = []
    for key in [*expected, *ABSENT]:
        try:
            assert engine.get(key) == expected.get(key)
        except CorruptionError as error:
            seen.append(error.path)
    try:
        assert dict(engine.scan(LOWEST, HIGHEST)) == expected
    except CorruptionError as error:
        seen.append(error.path)
    engine.close()
    return seen


@pytest.mark.parametrize("kind", ["log", "table", "manifest"])
def test_any_unreadable_byte_is_reported_or_not_needed(kind: str) -> None:
    files, expected = small_directory()
    found = 0
    for name in [name for name in files if name.startswith(kind)]:
        for offset in range(len(files[name])):
            disk = disk_of(files)
            disk.files[name].unreadable = range(offset, offset + 1)
            seen = damage_seen(disk, expected)
            assert set(seen) <= {name}
            found += len(seen)
    assert found > 100


def test_compaction_skips_an_unreadable_table_after_every_restart() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, replace(TINY, level0_runs=3))
    for first in range(3):
        engine.apply([b"k%03d" % number for number in range(first, 50)], [b"%d" % first * 40] * (50 - first))
        engine.flush()
        if not first:
            settle(engine, worker)
            (bad,) = (name for name in disk.list() if name.startswith("table-"))
            disk.files[bad].unreadable = range(60, 61)
    for life in range(3):
        settle(engine, worker)
        engine.compact()
        settle(engine, worker)
        assert engine.stats()["damaged_tables"] == 1
        engine.apply([b"life"], [b"%d" % life])
        engine.commit()
        assert engine.get(b"k049") == b"2" * 40
        with pytest.raises(CorruptionError, match=bad):
            list(engine.scan(LOWEST, HIGHEST))
        disk = disk.kill()
        engine, worker = opened(disk, replace(TINY, level0_runs=3))


def test_unreadable_spare_segment_is_unused_and_harmless() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    engine.apply([b"a"], [b"1"])
    engine.flush()
    settle(engine, worker)
    engine.apply([b"b"], [b"2"])
    engine.commit()
    blank = disk.list()[-3]
    assert not bytes(disk.files[blank].data).strip(b"\0")
    disk.files[blank].unreadable = range(10)
    engine.flush()
    engine.apply([b"c"], [b"3"])
    engine.flush()
    settle(engine, worker)
    assert dict(opened(disk.kill(), OPTIONS)[0].scan(LOWEST, HIGHEST)) == {b"a": b"1", b"b": b"2", b"c": b"3"}


def test_unreadable_segment_is_flushed_from_memory() -> None:
    disk = MemoryDisk()
    engine, worker = opened(disk, OPTIONS)
    engine.apply([b"a"], [b"1"])
    engine.commit()
    (segment,) = (name for name in disk.list() if name.startswith("log-0"))
    disk.files[segment].unreadable = range(50, 51)
    engine.flush()
    settle(engine, worker)
    assert engine.stats()["flushes"] == 1
    assert dict(opened(disk.kill(), OPTIONS)[0].scan(LOWEST, HIGHEST)) == {b"a": b"1"}
