"""A start after a failed fsync does not take the pages that only the cache holds for durable."""

from contextlib import closing, suppress
from errno import EIO
from shutil import copytree

import pytest

from kvbus.errors import KvbusError
from kvbus.runtime.disk.os_disk import OsFolder
from kvbus_storage import EngineOptions, open_engine
from tests.unit.storage.lsm_files import disk_of
from tests.unit.storage.lsm_workload import opened, settle, state_of
from tests.unit.storage.page_cache import PAGE_BYTES, PageCache

OPTIONS = EngineOptions(memory_bytes=1 << 20)
ENGINES = {"lsm": lambda disk: opened(disk, OPTIONS)[0], "memory": lambda disk: open_engine(disk, OPTIONS)}


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr("kvbus.runtime.disk.page_cache._CHUNK_BYTES", 2 * PAGE_BYTES)
    with closing(PageCache(monkeypatch, tmp_path)) as cache:
        yield cache


def put(engine, key):
    engine.apply([key], [key * 3000])
    engine.commit()
    return {key: key * 3000}


def exit_after_failure(engine):
    with suppress(OSError, KvbusError):
        engine.close()


def fail_in_log(cache, name, has_spare=False):
    engine = ENGINES[name](OsFolder(cache.folder))
    acknowledged = put(engine, b"before")
    cache.failing = "log-"
    with pytest.raises(OSError, match="Input/output"):
        put(engine, b"failing")
    exit_after_failure(engine)
    if has_spare:
        (cache.folder / "log-00000002").write_bytes(bytes(PAGE_BYTES))
    return acknowledged


def fail_in_manifest(cache):
    engine, worker = opened(OsFolder(cache.folder), OPTIONS)
    acknowledged = put(engine, b"before")
    engine.flush()
    cache.failing = "manifest-"
    with pytest.raises(OSError, match="Input/output"):
        settle(engine, worker)
    exit_after_failure(engine)
    return acknowledged


def assert_restart_survives_power_cuts(cache, name, acknowledged, *, is_full):
    """Restart without a reboot and write once more. Check a power failure at every step."""
    images = []
    cache.on_step, cache.is_full = lambda: images.append((cache.after_reboot(), acknowledged)), is_full
    with closing(ENGINES[name](OsFolder(cache.folder))) as engine:
        assert state_of(engine).items() >= acknowledged.items()
        # Clients can now read these records, so they must be durable.
        acknowledged = state_of(engine)
        cache.on_step()
        cache.is_full = False
        acknowledged = acknowledged | put(engine, b"after")
    cache.on_step()
    for files, expected in images:
        assert state_of(ENGINES[name](disk_of(files))).items() >= expected.items()


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize(("name", "has_spare"), [("lsm", False), ("lsm", True), ("memory", False)])
def test_restart_after_a_failed_fsync_of_the_log_loses_nothing(cache, name, has_spare, is_full):
    assert_restart_survives_power_cuts(cache, name, fail_in_log(cache, name, has_spare), is_full=is_full)


@pytest.mark.parametrize("is_full", [False, True])
def test_restart_after_a_failed_fsync_of_the_manifest_loses_nothing(cache, is_full):
    assert_restart_survives_power_cuts(cache, "lsm", fail_in_manifest(cache), is_full=is_full)


def test_sync_writes_only_the_pages_that_the_disk_lacks(cache):
    disk, stored, lost = OsFolder(cache.folder), b"s" * 3 * PAGE_BYTES, b"lost"
    with closing(disk.create("file")) as file:
        file.append(stored)
        file.sync()
        file.append(lost)
        cache.failing = "file"
        with pytest.raises(OSError, match="Input/output"):
            file.sync()
    cache.written_bytes = 0
    for _ in range(2):
        disk.sync("file")
        assert (cache.after_reboot(), cache.written_bytes) == ({"file": stored + lost}, len(lost))


def test_sync_leaves_an_unreadable_sector_for_the_reader_to_report(tmp_path, monkeypatch):
    def fail(*arguments):
        raise OSError(EIO, "Input/output error")

    (tmp_path / "file").write_bytes(b"data")
    monkeypatch.setattr("os.pread", fail)
    OsFolder(tmp_path).sync("file")
    assert (tmp_path / "file").read_bytes() == b"data"


def test_rocks_needs_neither_its_old_log_nor_its_old_manifest_after_a_start(tmp_path):
    pytest.importorskip("rocksdict")
    from kvbus_storage.rocks.opening import open_rocks

    (first := tmp_path / "first").mkdir()
    with closing(open_rocks(OsFolder(first), OPTIONS)) as engine:
        written = put(engine, b"key")
        killed = copytree(first, tmp_path / "killed")
    cached = [path.name for pattern in ("*.log", "MANIFEST-*") for path in (killed / "rocks").glob(pattern)]
    with closing(open_rocks(OsFolder(killed), OPTIONS)):
        rebooted = copytree(killed, tmp_path / "rebooted", ignore=lambda folder, names: cached)
    with closing(open_rocks(OsFolder(rebooted), OPTIONS)) as engine:
        assert (state_of(engine), len(cached) >= 2) == (written, True)
