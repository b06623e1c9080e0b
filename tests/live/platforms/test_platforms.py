"""kvbus on imitations of macOS and Windows, which hide facilities of Linux from every Python process."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from kvbus.local.folder import ClusterFolder
from kvbus.local.temporary import TemporaryCluster
from tests.live.ports import free_base_port
from tests.programs import output_of, run_program

KVBUS = sys.executable, "-m", "kvbus"
PYTEST = sys.executable, "-m", "pytest", "-s", "--disable-plugin-autoload", "-p", "kvbus.testing.plugin"
FIXTURE_TEST = """
import pytest

@pytest.mark.kvbus(nodes=1, mode="real", keyspaces={"default": "cp"})
def test_script(kvbus_cluster):
    import redis
    with redis.from_url(kvbus_cluster.gateway().redis_url) as client:
        assert client.eval("return redis.call('incr', KEYS[1])", 1, "k") == 1
    kvbus_cluster.kill("n1")
    kvbus_cluster.start("n1")
    assert kvbus_cluster.client().get("k").value == b"1"
"""
WINDOWS_CLIENTS = """
import asyncio, sys, pytest
from kvbus import AsyncClient, Client, KvbusError

address, key, closed_port = sys.argv[1:]
with Client(address, key=key) as client:
    client.put("cart", "beer")
    assert client.get("cart").value == b"beer"
with Client(f"127.0.0.1:{closed_port}", deadline_ms=300) as client, pytest.raises(KvbusError):
    client.get("cart")

async def read():
    async with AsyncClient(address, key=key) as client:
        return (await client.get("cart")).value

class DefaultLoop(asyncio.SelectorEventLoop):
    add_reader = asyncio.AbstractEventLoop.add_reader

with asyncio.Runner(loop_factory=DefaultLoop) as runner:
    print(runner.run(read()))
"""


@pytest.fixture
def on(tmp_path):
    """Return a function for the options that run a program on the imitation of a system."""

    def options(system):
        shutil.copy(Path(__file__).with_name(f"{system}.py"), tmp_path / "sitecustomize.py")
        return {"env": os.environ | {"PYTHONPATH": str(tmp_path)}, "cwd": tmp_path}

    (tmp_path / "test_application.py").write_text(FIXTURE_TEST)
    return options


def test_local_cluster_stops_on_macos_although_its_path_has_a_space(on, tmp_path):
    folder, port = tmp_path / "my café", str(free_base_port(1))
    output_of(*KVBUS, "cluster", "up", "--nodes", "1", "--base-port", port, "--dir", folder, **on("macos"))
    (node,) = ClusterFolder(folder).nodes()
    try:
        assert node.is_running()
        output_of(*KVBUS, "cluster", "down", "--dir", folder, **on("macos"))
        assert not node.is_running()
    finally:
        node.kill()


def test_fixture_and_scripts_work_on_macos(on):
    assert "1 passed" in output_of(*PYTEST, **on("macos"))


def test_clients_work_with_credentials_on_windows(on, tmp_path):
    with TemporaryCluster(1, secure=True) as cluster:
        key = shutil.copyfile(cluster.key, tmp_path / "admin.key")
        key.chmod(0o666)
        arguments = cluster.nodes["n1"].client, key, str(free_base_port(1))
        assert output_of(sys.executable, "-c", WINDOWS_CLIENTS, *arguments, **on("windows")) == "b'beer'"


def test_whatever_needs_a_real_node_names_the_remedy_on_windows(on):
    for arguments in (["node"], ["cluster", "up"], ["status", "--dir", "kv"]):
        command = run_program(*KVBUS, *arguments, **on("windows"))
        assert (command.returncode, command.stderr.count("\n"), "WSL 2" in command.stderr) == (1, 1, True), command
    tests = run_program(*PYTEST, **on("windows"))
    assert (tests.returncode, "WSL 2, or run pytest with --kvbus-mode sim" in tests.stdout) == (1, True), tests
