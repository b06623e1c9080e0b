"""The commands of docs/DISASTER_RECOVERY.md run as written, and print the output that the page shows."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.live.local_cluster import run_kvbus
from tests.live.ports import free_base_port

PAGE = Path(__file__).resolve().parents[2] / "docs" / "DISASTER_RECOVERY.md"


def steps(folder):
    """Return each command with its expected output. Only the directory and the ports differ from the page."""
    text = "".join(re.findall(r"```console\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL))
    ports = {written: str(free_base_port(1)) for written in ("7400", "7500")}
    text = re.sub(r"(?<=--base-port )\d+", lambda found: ports[found[0]], text.replace("/tmp/", f"{folder}/"))
    return re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", text, re.MULTILINE)


@pytest.mark.slow
def test_the_rehearsal_runs_as_written(tmp_path, monkeypatch):
    try:
        for command, expected in steps(tmp_path):
            program, *arguments = shlex.split(command, comments=True)
            if program == "export":
                monkeypatch.setenv(*arguments[0].split("="))
                continue
            if program == "kvbus":
                done = run_kvbus(*arguments)
            else:
                done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
            assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
            assert not expected or done.stdout.strip() == expected.strip(), command
    finally:
        for name in ("kv", "new"):
            run_kvbus("cluster", "down", "--dir", str(tmp_path / name))
    credentials = {(tmp_path / name / "keys" / "admin.key").read_bytes() for name in ("safe", "kv", "prod", "new")}
    assert len(credentials) == 1
