"""The files of ``keygen``, ``init`` and ``dump`` survive a power failure, and Git ignores the secret ones."""

import errno
import os
import stat

import pytest

from kvbus.transfer.export import open_output
from tests.programs import output_of
from tests.unit.cli.invocation import THREE, init, kvbus


@pytest.fixture
def unsynced(monkeypatch, tmp_path):
    """Return a function that lists the files and directory entries that a power failure could lose."""
    contents, entries, fsync, replace = set(), set(), os.fsync, os.replace

    def record(descriptor):
        fsync(descriptor)
        status = os.fstat(descriptor)
        contents.add((status.st_ino, status.st_mtime_ns))
        if stat.S_ISDIR(status.st_mode):
            entries.update((status.st_ino, each.name, each.inode()) for each in os.scandir(descriptor))

    def has_durable_contents(status):
        return not stat.S_ISREG(status.st_mode) or (status.st_ino, status.st_mtime_ns) in contents

    def checked_replace(source, target):
        # An import renames its bytecode too.
        assert "__pycache__" in str(source) or has_durable_contents(os.lstat(source)), (
            f"{source} is renamed before its fsync"
        )
        replace(source, target)

    def is_durable(path):
        status = path.lstat()
        return has_durable_contents(status) and (path.parent.stat().st_ino, path.name, status.st_ino) in entries

    monkeypatch.setattr(os, "fsync", record)
    monkeypatch.setattr(os, "replace", checked_replace)
    return lambda: [path for path in tmp_path.rglob("*") if not is_durable(path)]


def keygen(folder, *arguments):
    kvbus("keygen", *arguments, "--keys", str(folder))


def test_each_step_of_keygen_is_durable(tmp_path, unsynced):
    for arguments in ("", "shop", "shop --replace", "shop --drop-old", "--replace", "--drop-old"):
        keygen(tmp_path / "new" / "keys", *arguments.split())
        assert unsynced() == [], arguments


def test_each_step_of_init_is_durable(tmp_path, unsynced):
    init(tmp_path / "prod", THREE, "--backup-to", "s3://backups/kv")
    assert unsynced() == []
    init(tmp_path / "prod", "extra=db9")
    assert unsynced() == []


def dump(path):
    with open_output(path) as file:
        file.write(b"records")


def test_dump_is_durable(tmp_path, unsynced):
    dump(tmp_path / "dump.jsonl")
    assert unsynced() == []


@pytest.mark.parametrize("code", [errno.EACCES, errno.EINVAL, errno.EIO])
def test_only_a_directory_that_cannot_be_synced_at_all_is_skipped(tmp_path, monkeypatch, code):
    def refuse(folder):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr("kvbus.system.folders.sync_folder", refuse)
    if code == errno.EIO:
        with pytest.raises(OSError, match=r"dump\.jsonl"):
            dump(tmp_path / "dump.jsonl")
    else:
        dump(tmp_path / "dump.jsonl")
        assert (tmp_path / "dump.jsonl").read_bytes() == b"records"


def ignored_by_git(project):
    output_of("git", "init", "-q", str(project))
    return output_of("git", "ls-files", "--others", "--ignored", "--exclude-standard", cwd=project).split()


def test_git_ignores_exactly_the_secrets_of_init(tmp_path):
    init(tmp_path / "prod", "a=db1,b=db2", "--backup-to", "s3://backups/kv")
    keygen(tmp_path / "prod" / "keys", "shop")
    secrets = ["a/backup.env", "keys/admin.key", "keys/cluster.key", "keys/shop.key"]
    assert ignored_by_git(tmp_path) == [f"prod/{name}" for name in secrets]


def test_keygen_keeps_the_patterns_of_an_existing_gitignore(tmp_path):
    (tmp_path / ".gitignore").write_text("notes")
    (tmp_path / "notes").touch()
    keygen(tmp_path)
    assert ignored_by_git(tmp_path) == ["admin.key", "cluster.key", "notes"]
