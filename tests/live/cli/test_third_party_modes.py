"""The command line with modes that are installed as a separate distribution."""

import json
import os
import re
import signal
from shutil import copy

import pytest

from kvbus.local.folder import ClusterFolder
from tests.conformance import example_mode, minimal_mode
from tests.live.command_server import CommandServer
from tests.live.local_cluster import run_kvbus
from tests.live.ports import free_base_port


@pytest.fixture
def kvbus(tmp_path, monkeypatch):
    """Install the modes ``primary`` and ``released``, and return a function that runs a command on one cluster."""
    site, folder = tmp_path / "site", tmp_path / "cluster"
    (metadata := site / "my_modes-1.0.dist-info").mkdir(parents=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: my-modes\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text(
        "[kvbus.modes]\nprimary = my_mode:PrimaryPlugin\nreleased = my_old_mode:PrimaryPlugin\nbroken = absent:MODE\n"
    )
    copy(example_mode.__file__, site / "my_mode.py")
    copy(minimal_mode.__file__, site / "my_old_mode.py")
    with monkeypatch.context() as patch:
        patch.syspath_prepend(site)
        server = CommandServer()

    def run(*arguments, code=0):
        # The nodes get their PYTHONPATH from sys.path.
        with monkeypatch.context() as patch:
            patch.syspath_prepend(site)
            done = server.run([*map(str, arguments), "--dir", str(folder)])
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout if code == 0 else done.stdout + done.stderr

    yield run
    server.close()
    for node in ClusterFolder(folder).nodes() if ClusterFolder(folder).exists() else ():
        if node.is_running():
            os.kill(node.pid, signal.SIGKILL)


def row(status, keyspace):
    line, _sizes = [line for line in status.splitlines() if line.split()[:1] == [keyspace]]
    return " ".join(line.split()[1:])


def test_installed_modes_work_with_the_cluster_commands(kvbus, tmp_path, monkeypatch):
    monkeypatch.setenv("COLUMNS", "120")
    kvbus("cluster", "up", "--mode", "PRIMARY", "--nodes", 3, "--base-port", free_base_port(3))
    for name, mode in (("copy", "Primary"), ("old", "released"), ("carts", "AP")):
        kvbus("keyspace", "add", name, "--mode", mode)
    assert "no consistency settings; omit r" in kvbus("keyspace", "set", "copy", "--r", 1, code=1)
    assert "cannot add or change" in kvbus("keyspace", "add", "old2", "--mode", "released", code=1)
    assert "installed on n1, n2, n3" in kvbus("keyspace", "add", "other", "--mode", "broken", code=1)

    # This command runs in an environment that lacks the plug-ins.
    status = run_kvbus("status", "--dir", str(tmp_path / "cluster")).stdout
    assert row(status, "default") == row(status, "copy") == "PRIMARY 1 of 1 1 of 1 the last write rejected"
    assert row(status, "old") == "RELEASED unknown unknown unknown unknown"
    assert row(status, "carts") == "AP 2 of 3 2 of 3 the last write, unless either is degraded degraded"
    keyspaces = json.loads(kvbus("status", "-o", "json"))["keyspaces"]
    assert [(keyspaces[name]["n"], keyspaces[name]["r"]) for name in ("copy", "old", "carts")] == [
        (1, None),
        (None, None),
        (3, "quorum"),
    ]
    assert kvbus("check").endswith("are up; kvbus cannot check the data of default, copy and old\n")

    records = {f"key{number}": f"value{number}" for number in range(500)}
    source, dumped = tmp_path / "source.json", tmp_path / "dump.jsonl"
    source.write_text("".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in records.items()))
    kvbus("load", source)
    kvbus("dump", "--output", dumped)
    kvbus("load", dumped, "--ks", "copy")
    lines = [json.loads(line) for line in kvbus("dump", "--ks", "copy").splitlines()]
    assert sorted((line["key"], line["value"]) for line in lines) == sorted(records.items())

    kvbus("cluster", "stop", "n3")
    problems = kvbus("check", code=1)
    assert re.findall(r"keyspace (\w+) rejects reads and writes of some keys", problems) == ["default", "copy"]
