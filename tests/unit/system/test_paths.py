"""A path that may not be read never counts as missing."""

import os
from errno import EACCES, EIO, ESTALE

import pytest

from kvbus.backup.stores import DirectoryStore, open_store
from kvbus.gateway.users import _read_users
from kvbus.local.folder import ClusterFolder
from kvbus.runtime.disk.os_disk import OfflineFolder
from kvbus.system.paths import exists, glob, is_dir, is_file


def test_missing_path_is_no_error(tmp_path):
    (file := tmp_path / "file").touch()
    (dangling := tmp_path / "link").symlink_to("missing")
    for path in (tmp_path / "missing", file / "below", dangling, tmp_path / "a\0b"):
        assert (exists(path), is_dir(path), is_file(path), glob(path, "*")) == (False, False, False, [])
    assert [(exists(path), is_dir(path), is_file(path)) for path in (file, tmp_path)] == [
        (True, False, True),
        (True, True, False),
    ]


def test_pattern_spans_directories(tmp_path):
    for name in ("b/kvbus.toml", "a/kvbus-1.toml", "a/other.toml", "kvbus.toml"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert glob(tmp_path, "*/kvbus*.toml") == [tmp_path / "a/kvbus-1.toml", tmp_path / "b/kvbus.toml"]


@pytest.mark.parametrize("code", [EACCES, EIO, ESTALE])
@pytest.mark.parametrize(
    "check",
    [
        lambda path: [*DirectoryStore(path).files("backups")],
        lambda path: open_store(str(path), {}),
        lambda path: ClusterFolder(path).exists(),
        lambda path: glob(path, "*"),
        OfflineFolder,
        _read_users,
    ],
)
def test_unreadable_path_is_an_error(tmp_path, monkeypatch, code, check):
    real_stat = os.stat

    def stat(path, **options):
        if "private" in str(path):
            raise OSError(code, os.strerror(code), str(path))
        return real_stat(path, **options)

    monkeypatch.setattr(os, "stat", stat)
    with pytest.raises(OSError, match=os.strerror(code)):
        check(tmp_path / "private")
