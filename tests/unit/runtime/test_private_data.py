"""Only its owner can read a data directory, whichever program has locked it."""

import os
from contextlib import closing
from pathlib import Path
from stat import S_IMODE

import pytest

from kvbus.runtime.disk.os_disk import OsDisk


@pytest.mark.parametrize(
    ("before", "after"), [(0o755, 0o700), (0o770, 0o700), (0o2755, 0o2700), (0o2775, 0o2770), (0o1777, 0o1777)], ids=oct
)
def test_directory_becomes_private_unless_it_is_an_fs_group_volume_or_for_all_users(tmp_path, before, after):
    tmp_path.chmod(before)
    OsDisk(tmp_path).close()
    assert S_IMODE(tmp_path.stat().st_mode) == after


def test_files_are_private_in_a_directory_of_another_user(tmp_path, monkeypatch):
    def refuse(path, mode):
        raise PermissionError

    tmp_path.chmod(0o777)
    monkeypatch.setattr(Path, "chmod", refuse)
    umask = os.umask(0)
    try:
        with closing(OsDisk(tmp_path)) as disk:
            disk.create("log").close()
            disk.replace("node.json", b"{}")
            disk.restamp()
    finally:
        os.umask(umask)
    assert [S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()] == [0o600] * 4
