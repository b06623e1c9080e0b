"""The commands that undo a bad deployment in docs/operations/backup.md run as written."""

import os
import shlex

import pytest

from tests.live.local_cluster import run_kvbus
from tests.live.ports import free_base_port
from tests.live.rehearsals import export, steps
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.tier("data")


def test_bad_deployment_is_undone_as_the_guide_says(tmp_path, monkeypatch):
    section = (CHECKOUT / "docs/operations/backup.md").read_text(encoding="utf-8").split("\n## ")[1]
    outputs = []
    try:
        for command, expected in steps(section, tmp_path, {"7400": free_base_port(1)}):
            program, *arguments = shlex.split(os.path.expandvars(command), comments=True)
            if program == "export":
                export(command, monkeypatch)
                continue
            done = run_kvbus(*arguments)
            assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
            if expected:
                outputs.append(done.stdout.strip())
                assert outputs[-1] == expected.strip(), command
    finally:
        run_kvbus("cluster", "down", "--dir", str(tmp_path / "kv"))
    assert outputs == ["solved", "solved", "open"]
