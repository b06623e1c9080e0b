"""If an orphaned worker has taken a table's file name, the engine retries and the node keeps running."""

from errno import EMFILE
from pathlib import Path

import pytest

from kvbus.errors import CorruptionError
from kvbus.runtime.disk.os_disk import OsDisk
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions, open_lsm
from kvbus_storage.lsm.catalog import Catalog
from tests.unit.storage.lsm_workload import HIGHEST, LOWEST, Clock, check_tidy, opened, settle
from tests.workers import HandWorker


def test_flush_is_retried_if_its_table_name_is_taken(tmp_path: Path) -> None:
    worker = HandWorker()
    disk = OsDisk(tmp_path)
    engine = open_lsm(disk, EngineOptions(), worker)
    engine.apply([b"k"], [b"v"])
    engine.flush()
    # The worker of an earlier process writes this file after the current process has removed all leftovers.
    (tmp_path / "table-00000001").write_bytes(b"half a table")
    assert worker.work()
    assert engine.flush_due()
    assert worker.work()
    stats = engine.stats()
    assert (stats["flushes"], stats["maintenance_failures"]) == (1, 1)
    assert engine.get(b"k") == b"v"
    engine.close()
    disk.close()


def test_directory_with_the_next_table_name_is_skipped(tmp_path: Path) -> None:
    worker, disk = HandWorker(), OsDisk(tmp_path)
    engine = open_lsm(disk, EngineOptions(), worker)
    engine.apply([b"k"], [b"v"])
    engine.flush()
    (tmp_path / "table-00000001").mkdir()
    assert worker.work()
    assert engine.flush_due()
    assert worker.work()
    assert engine.stats()["flushes"] == 1
    engine.close()
    disk.close()


def test_flush_at_start_skips_a_taken_name(monkeypatch: pytest.MonkeyPatch) -> None:
    options = EngineOptions(memory_bytes=1 << 20, segment_bytes=200_000)
    disk = MemoryDisk()
    engine = open_lsm(disk, options, HandWorker())
    for number in range(400):
        engine.apply([b"%06d" % number], [bytes(1000)])
        engine.commit()
    begin = Catalog.begin

    def begin_beside_another(self: Catalog) -> None:
        begin(self)
        image.create(f"table-{self.next_number:08d}")

    monkeypatch.setattr(Catalog, "begin", begin_beside_another)
    image = disk.kill()
    engine = open_lsm(image, options, HandWorker())
    assert len(list(engine.scan(LOWEST, HIGHEST))) == 400
    assert engine.stats()["flushes"] > 0


def test_a_flush_from_memory_waits_until_leftovers_can_be_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryDisk()
    clock = Clock()
    engine, worker = opened(disk, EngineOptions(), clock)
    engine.apply([b"a"], [b"1"])
    engine.flush()

    def no_more_files(*_: object) -> None:
        raise OSError(EMFILE, "Too many open files")

    assert worker.do()
    with monkeypatch.context() as patch:
        patch.setattr(Catalog, "remove_leftovers", no_more_files)
        worker.fail(CorruptionError("the record fails its check", "log-00000001", 40))
    clock.now_s += 5
    settle(engine, worker)
    assert engine.stats()["flushes"] == 1
    check_tidy(disk, engine)
