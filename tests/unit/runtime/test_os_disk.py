"""``OsDisk`` fulfils the contract of the disk port."""

import os
import resource
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from copy import copy
from pathlib import Path

import pytest

from kvbus.errors import ConfigError
from kvbus.runtime.disk.os_disk import OsDisk
from kvbus.runtime.disk.writeback import start_writeback


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[OsDisk]:
    disk = OsDisk(tmp_path / "new" / "data")
    yield disk
    disk.close()


def test_directory_is_locked_exclusively(disk: OsDisk, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="another process"):
        OsDisk(tmp_path / "new" / "data")


def test_closed_directory_can_be_opened_again(tmp_path: Path) -> None:
    OsDisk(tmp_path).close()
    OsDisk(tmp_path).close()


@pytest.mark.parametrize("is_in_worker", [False, True], ids=["node", "worker"])
@pytest.mark.parametrize(
    "operation",
    [
        lambda disk: disk.replace("file", b"old"),
        lambda disk: disk.create("other"),
        lambda disk: disk.create("folder/other"),
        lambda disk: disk.reuse("file", fill_step_bytes=0),
        lambda disk: disk.blank("file", "spare", size_bytes=1),
        lambda disk: disk.remove("file"),
        lambda disk: disk.read("file"),
    ],
)
def test_directory_that_has_replaced_the_locked_one_is_not_touched(tmp_path: Path, operation, is_in_worker) -> None:
    root = tmp_path / "replaced"
    with closing(OsDisk(root)) as old:
        user = copy(old) if is_in_worker else old
        shutil.rmtree(root)
        with closing(OsDisk(root)) as new:
            new.replace("file", b"new")
            with pytest.raises(FileNotFoundError, match="moved or deleted"):
                operation(user)
            assert (sorted(os.listdir(root)), new.read("file")) == (["LOCK", "file"], b"new")


def test_moved_directory_is_detected_and_not_recreated(disk: OsDisk, tmp_path: Path) -> None:
    assert disk.is_in_place()
    (tmp_path / "new").rename(tmp_path / "moved")
    assert not disk.is_in_place()
    with pytest.raises(FileNotFoundError):
        disk.replace("file", b"")
    with pytest.raises(FileNotFoundError):
        disk.create("file")
    assert not (tmp_path / "new").exists()


def test_appended_bytes_are_read_back(disk: OsDisk) -> None:
    file = disk.create("a/b/file")
    file.append(b"one")
    file.append(b"two")
    assert file.offset == 6
    file.sync()
    file.close()
    assert disk.read("a/b/file") == b"onetwo"
    assert disk.read("a/b/file", 2, 3) == b"etw"
    assert disk.read("a/b/file", 4) == b"wo"
    assert disk.read("a/b/file", 5, 99) == b"o"
    assert disk.read("a/b/file", 9) == b""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has sync_file_range")
def test_disk_begins_to_write_before_a_sync(disk: OsDisk, tmp_path: Path) -> None:
    file = disk.create("file")
    for part in (b"a" * 5000, b"b" * 5000):
        file.append(part)
        file.begin_sync()
    file.sync()
    file.close()
    assert disk.read("file") == b"a" * 5000 + b"b" * 5000
    with (tmp_path / "other").open("wb") as other:
        other.write(bytes(5000))
        start_writeback(other.fileno(), 4000, 1000)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the call")
def test_write_out_raises_real_errors_and_ignores_unsupported_files() -> None:
    with pytest.raises(OSError, match="Bad file descriptor"):
        start_writeback(-1, 0, 1000)
    reader, writer = os.pipe()
    start_writeback(writer, 0, 1000)
    os.close(reader)
    os.close(writer)


def test_list_is_sorted_and_shows_files_only(disk: OsDisk) -> None:
    for name in ("b", "a", "folder/c"):
        disk.create(name).close()
    assert disk.list() == ["a", "b"]
    assert disk.list("folder") == ["c"]
    assert disk.list("missing") == []


def test_existing_file_is_not_created_again(disk: OsDisk) -> None:
    disk.create("file").close()
    with pytest.raises(FileExistsError):
        disk.create("file")


def test_missing_file_is_not_read(disk: OsDisk) -> None:
    with pytest.raises(FileNotFoundError):
        disk.read("file")
    with pytest.raises(FileNotFoundError):
        disk.remove("file")


def test_replace_and_remove(disk: OsDisk) -> None:
    disk.replace("file", b"one")
    disk.replace("file", b"2")
    assert disk.read("file") == b"2"
    assert disk.list() == ["file"]
    disk.remove("file")
    assert disk.list() == []


@pytest.mark.parametrize("path", ["../file", "a/../../file", "/etc/file"])
def test_path_cannot_escape_the_directory(disk: OsDisk, path: str) -> None:
    with pytest.raises(ValueError, match="leads out"):
        disk.create(path)


@pytest.mark.parametrize("size", [1, 100, 4096, 10_000])
def test_preallocation_is_zeros_and_is_trimmed_on_close(disk: OsDisk, size: int) -> None:
    file = disk.create("file", fill_step_bytes=4096)
    written = b""
    for number in range(1, 20):
        file.append(bytes((number,)) * size)
        written += bytes((number,)) * size
        content = disk.read("file")
        assert content[: len(written)] == written
        assert not content[len(written) :].strip(b"\0")
        assert len(content) <= len(written) + 4096
    file.close()
    assert disk.read("file") == written


def test_cut_back_drops_the_tail_and_its_preallocation(disk: OsDisk) -> None:
    file = disk.create("file", fill_step_bytes=64)
    file.append(b"keep")
    file.append(b"drop")
    file.cut_back(4)
    assert (disk.read("file"), file.offset) == (b"keep", 4)
    file.append(b"more")
    file.close()
    assert disk.read("file") == b"keepmore"


def test_recycled_file_keeps_its_inode_and_is_written_from_the_start(disk: OsDisk) -> None:
    file = disk.create("old")
    file.append(b"x" * 100_000)
    file.close()
    number = os.stat(disk.root + "/old").st_ino
    disk.blank("old", "new", size_bytes=1 << 20)
    assert (disk.list(), disk.read("new")) == (["new"], bytes(100_000))
    file = disk.reuse("new", fill_step_bytes=4096)
    assert (file.offset, os.stat(disk.root + "/new").st_ino) == (0, number)
    file.append(b"first")
    file.append(b"second")
    assert disk.read("new") == b"firstsecond" + bytes(100_000 - 11)
    for _ in range(10):
        file.append(b"y" * 10_000)
    assert len(disk.read("new")) == 100_011 + 4096
    file.close()
    assert disk.read("new") == b"firstsecond" + b"y" * 100_000


def test_blank_does_not_overwrite_an_existing_file(disk: OsDisk) -> None:
    for name in ("old", "new"):
        file = disk.create(name)
        file.append(name.encode())
        file.close()
    with pytest.raises(FileExistsError):
        disk.blank("old", "new", size_bytes=1 << 20)
    assert (disk.list(), disk.read("new")) == (["new"], b"new")


def test_hard_linked_file_is_not_blanked(disk: OsDisk, tmp_path: Path) -> None:
    file = disk.create("old")
    file.append(b"a copy shares this")
    file.close()
    os.link(disk.root + "/old", tmp_path / "copy")
    with pytest.raises(FileExistsError):
        disk.blank("old", "new", size_bytes=1 << 20)
    assert disk.list() == []
    assert (tmp_path / "copy").read_bytes() == b"a copy shares this"


def test_blank_file_is_truncated_to_the_requested_size(disk: OsDisk) -> None:
    file = disk.create("old")
    file.append(b"x" * 1000)
    file.close()
    disk.blank("old", "new", size_bytes=70)
    assert disk.read("new") == bytes(70)


def test_removing_a_large_file_leaves_its_other_links_intact(disk: OsDisk, tmp_path: Path) -> None:
    folder, data = tmp_path / "new" / "data", b"x" * 1_000_001
    for name in ("one", "two", "three"):
        (folder / name).write_bytes(data)
    (folder / "other").hardlink_to(folder / "two")
    (folder / "link").symlink_to(folder / "three")
    for name in ("one", "two", "link"):
        disk.remove(name)
    assert disk.list() == ["other", "three"]
    assert disk.read("other") == disk.read("three") == data


def test_missing_file_is_neither_blanked_nor_reused(disk: OsDisk) -> None:
    with pytest.raises(FileNotFoundError):
        disk.blank("old", "new", size_bytes=1 << 20)
    with pytest.raises(FileNotFoundError):
        disk.reuse("new", fill_step_bytes=0)
    assert disk.list() == []


def test_full_disk_raises_and_data_takes_priority_over_preallocation(disk: OsDisk) -> None:
    file = disk.create("file", fill_step_bytes=4096)
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, before[1]))
    try:
        file.append(b"x" * 90)
        with pytest.raises(OSError, match=os.strerror(27)):
            file.append(b"y" * 20)
        file.cut_back(90)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    file.close()
    assert disk.read("file") == b"x" * 90


def test_opening_a_non_regular_file_fails_without_blocking(disk: OsDisk, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "new" / "data" / "pipe")
    (tmp_path / "new" / "data" / "folder").mkdir()
    for name in ("pipe", "folder"):
        with pytest.raises(OSError, match=f"Not a regular file: .*{name}"):
            disk.open(name)


@pytest.mark.parametrize("copying", ["cp -r", "cp -a", "mv"])
def test_stamp_survives_a_move_but_not_a_copy(tmp_path: Path, copying: str) -> None:
    (tmp_path / "one").mkdir()
    stamp = _stamped(tmp_path / "one" / "data")
    assert _stamp(tmp_path / "one" / "data") == stamp
    subprocess.run([*copying.split(), tmp_path / "one", tmp_path / "two"], check=True)
    assert (_stamp(tmp_path / "two" / "data") == stamp) == (copying == "mv")


def test_stamp_survives_chown_and_chmod(tmp_path: Path) -> None:
    stamp = _stamped(tmp_path)
    subprocess.run(["chown", "-R", f"{os.getuid()}:{os.getgid()}", tmp_path], check=True)
    subprocess.run(["chmod", "-R", "g+w", tmp_path], check=True)
    assert _stamp(tmp_path) == stamp


@pytest.mark.parametrize(
    ("backing_up", "restoring"),
    [
        ("cp -a", "cp -a {0}/. {1}"),
        ("cp -a", "rm -r {1}; cp -a {0} {1}"),
        ("cp -a", "rm -r {1}; mv {0} {1}"),
        ("cp -al", "rm -r {1}; mv {0} {1}"),
    ],
)
def test_restored_backup_has_a_different_stamp_however_it_is_restored(
    tmp_path: Path, backing_up: str, restoring: str
) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"
    stamp = _stamped(data)
    subprocess.run([*backing_up.split(), data, backup], check=True)
    _stamped(data)
    subprocess.run(["sh", "-ec", restoring.format(backup, data)], check=True)
    assert _stamp(data) != stamp


def test_directory_of_an_older_version_keeps_its_lock_file_stamp(tmp_path: Path) -> None:
    OsDisk(tmp_path).close()
    lock = (tmp_path / "LOCK").stat()
    assert _stamp(tmp_path) == f"{lock.st_ino:x}-{lock.st_ctime_ns:x}"


def _stamped(root: Path) -> str:
    disk = OsDisk(root)
    stamp = disk.restamp()
    disk.close()
    return stamp


def _stamp(root: Path) -> str:
    disk = OsDisk(root)
    stamp = disk.stamp()
    disk.close()
    return stamp
