"""The cache of file descriptors, which closes and reopens files so that more can be read than may be open."""

import gc
import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from errno import EIO, EMFILE, ENFILE, ESTALE
from pathlib import Path
from socket import socket

import pytest

from kvbus.errors import CorruptionError
from kvbus.runtime.disk.os_disk import OsDisk
from kvbus.runtime.disk.private_descriptors import PrivateDescriptorThread
from kvbus.runtime.disk.read_files import ReadFiles
from kvbus_storage import EngineOptions, open_lsm
from tests.workers import HandWorker

pytestmark = pytest.mark.tier("data")


SMALL = EngineOptions(memory_bytes=1 << 20, table_bytes=1024, compression="none")
KEYS = [b"%04d" % number for number in range(1500)]


def files_in(folder: Path, count: int) -> list[Path]:
    paths = [folder / str(number) for number in range(count)]
    for path in paths:
        path.write_bytes(path.name.encode() * 3)
    return paths


def test_eio_is_reported_as_corruption(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (path,) = files_in(tmp_path, 1)
    file = ReadFiles(2).open(path)
    failure = OSError(EIO, "Input/output error")

    def fail(*_: object) -> bytes:
        raise failure

    monkeypatch.setattr(os, "pread", fail)
    with pytest.raises(CorruptionError, match="0 at byte 2: the disk cannot read it"):
        file.read(2, 1)
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", fail)
        with pytest.raises(CorruptionError, match="0 at byte 0: the disk cannot read it"):
            ReadFiles(2).open(path)
    failure = OSError(ESTALE, "Stale file handle")
    with pytest.raises(OSError, match="Stale"):
        file.read(2, 1)


def test_oldest_descriptor_is_evicted_at_the_limit(tmp_path: Path) -> None:
    files = ReadFiles(2)
    opened = [files.open(path) for path in files_in(tmp_path, 5)]
    for _ in range(2):
        assert [file.read(1, 1) for file in opened] == [b"0", b"1", b"2", b"3", b"4"]
        assert len(files) == 2
    for file in opened:
        file.close()
        file.close()
    assert len(files) == 0


def test_unreferenced_file_is_closed(tmp_path: Path) -> None:
    files = ReadFiles(8)
    opened = [files.open(path) for path in files_in(tmp_path, 3)]
    before = len(os.listdir("/proc/self/fd"))
    del opened[1]
    assert len(files) == 2
    assert len(os.listdir("/proc/self/fd")) == before - 1


def test_non_regular_file_is_rejected_without_leaking_a_descriptor(tmp_path: Path) -> None:
    files = ReadFiles(8)
    os.mkfifo(tmp_path / "pipe")
    for name in ("pipe", ""):
        with pytest.raises(OSError, match="Not a regular file"):
            files.open(tmp_path / name)
    with pytest.raises(FileNotFoundError):
        files.open(tmp_path / "nothing")
    assert len(files) == 0


@pytest.fixture
def few_files() -> Iterator[int]:
    """Limit the process to a fixed number of additional open files and yield that number."""
    count = 40
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken = set(map(int, os.listdir("/proc/self/fd")))
    allowed = next(limit for limit in range(hard) if limit - len([each for each in taken if each < limit]) == count)
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    yield count
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_files_are_readable_beyond_the_open_file_limit(tmp_path: Path, few_files: int) -> None:
    files = ReadFiles(1000)
    paths = files_in(tmp_path, few_files + 10)
    opened = [files.open(path) for path in paths]
    assert len(files) >= few_files
    assert [file.read(0, 1) for file in opened] == [path.name[:1].encode() for path in paths]


@pytest.mark.parametrize("error", [EMFILE, ENFILE])
def test_descriptors_are_evicted_if_the_helper_thread_cannot_open_a_file(
    tmp_path: Path, error: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = ReadFiles(5)
    opened = [files.open(path) for path in files_in(tmp_path, 6)]
    real, refused = os.open, 0

    def few(path: Path, flags: int) -> int:
        nonlocal refused
        if len(files) > 3:
            refused += 1
            raise OSError(error, os.strerror(error))
        return real(path, flags)

    monkeypatch.setattr(os, "open", few)
    assert [file.read(0, 1) for file in opened] == [b"0", b"1", b"2", b"3", b"4", b"5"]
    assert refused > 3


def test_files_are_readable_when_sockets_use_all_descriptors(tmp_path: Path, few_files: int) -> None:
    files = ReadFiles(2)
    (path,) = files_in(tmp_path, 1)
    sockets: list[socket] = []
    with suppress(OSError):
        while True:
            sockets.append(socket())
    assert len(sockets) >= few_files
    with pytest.raises(OSError, match="Too many open files"):
        path.read_bytes()
    file = files.open(path)
    assert (file.size, file.read(1, 9)) == (3, b"00")
    assert len(files) == 0
    for each in sockets:
        each.close()
    assert file.read(0, 1) == b"0"
    assert len(files) == 1


def test_engine_works_with_more_tables_than_descriptors(tmp_path: Path, few_files: int) -> None:
    for first in (0, 1):
        disk, worker = OsDisk(tmp_path / "data"), HandWorker()
        disk._files = ReadFiles(8)
        engine = open_lsm(disk, SMALL, worker)
        for begin in range(0, len(KEYS), 10):
            some = KEYS[begin : begin + 10]
            engine.apply(some, [key * 20 for key in some])
            engine.flush()
            while worker.work() or engine.compact_due():
                pass
        assert engine.stats()["tables"] > few_files
        assert engine.stats()["maintenance_failures"] == 0
        snapshot = engine.snapshot()
        engine.apply(KEYS, [b"%d" % first] * len(KEYS))
        engine.flush()
        engine.compact()
        while worker.work() or engine.compact_due():
            pass
        assert dict(snapshot.scan(b"", b"9")) == {key: key * 20 for key in KEYS}
        del snapshot
        while engine.compact_due() or worker.work():
            pass
        engine.close()
        on_disk = [name for name in disk.list() if name.startswith("table-")]
        assert len(on_disk) == engine.stats()["tables"]
        disk.close()
    disk = OsDisk(tmp_path / "data")
    engine = open_lsm(disk, SMALL, HandWorker())
    assert engine.multi_get(KEYS) == [b"1"] * len(KEYS)
    engine.close()
    disk.close()


def test_closed_file_cannot_be_read(tmp_path: Path) -> None:
    files = ReadFiles(2)
    (path,) = files_in(tmp_path, 1)
    file = files.open(path)
    file.close()
    with pytest.raises(OSError, match="closed"):
        file.read(0, 1)


def test_garbage_collected_file_does_not_close_a_reused_descriptor(tmp_path: Path) -> None:
    files = ReadFiles(1)
    first, second = files_in(tmp_path, 2)
    cycle: list[object] = [files.open(first)]
    cycle.append(cycle)
    # The second file takes the only slot and reuses the descriptor number of the first.
    reader = files.open(second)
    del cycle
    gc.collect()
    assert reader.read(0, 1) == b"1"
    assert len(files) == 1


def test_snapshot_reads_a_table_after_drop_range_and_compaction(tmp_path: Path) -> None:
    disk, worker = OsDisk(tmp_path / "data"), HandWorker()
    disk._files = ReadFiles(1)
    engine = open_lsm(disk, SMALL, worker)
    engine.apply(KEYS, KEYS)
    engine.flush()
    worker.drain()
    snapshot = engine.snapshot()
    engine.drop_range(KEYS[10], KEYS[20])
    for _ in range(5):
        engine.apply(KEYS[:5], [b"new"] * 5)
        engine.flush()
        engine.compact()
        while worker.work() or engine.compact_due():
            pass
    assert dict(snapshot.scan(b"", b"9")) == {key: key for key in KEYS}
    engine.close()
    disk.close()


def test_separate_files_share_no_descriptor_with_the_process(tmp_path: Path) -> None:
    separate = PrivateDescriptorThread()
    with (tmp_path / "file").open("wb") as file:
        with pytest.raises(OSError, match="Bad file descriptor"):
            separate.run(os.fstat, file.fileno())
        assert separate.run(os.fstat, 2).st_ino == os.fstat(2).st_ino
