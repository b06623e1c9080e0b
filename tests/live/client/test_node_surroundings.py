"""A node does not depend on the working directory, the umask or the variables of the program that starts it."""

import os
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvbus import Client, LocalStore
from kvbus.local.folder import ClusterFolder
from kvbus.local.launch import is_serving, readiness
from kvbus.local.process import module_command
from kvbus.system.shell_quoting import own_command
from tests.live.polling import wait_for
from tests.programs import output_of


@contextmanager
def node_of_a_store(folder, config, **options):
    """Create a store, run its node with ``kvbus node``, and yield a client."""
    with LocalStore(folder) as store:
        url, key = store.url, store.key
    with subprocess.Popen(module_command("kvbus", "node", "--config", config), **options) as process:
        try:
            http = ClusterFolder(folder).nodes()[0].http
            wait_for(lambda: is_serving(readiness(http)))
            with Client.from_url(url, key=key) as client:
                yield client
        finally:
            process.terminate()
    assert process.returncode == 0


def flush(client):
    client.put("cart", "beer")
    client.admin("flush")
    wait_for(lambda: client.stats()["engine_flushes"] and not client.stats()["engine_frozen_memtables"])


def test_node_with_a_relative_configuration_flushes_after_its_working_directory_is_deleted(tmp_path):
    (release := tmp_path / "release").mkdir()
    with node_of_a_store(tmp_path / "store", "../store/n1/config.toml", cwd=release) as client:
        release.rmdir()
        flush(client)


def test_store_opens_and_flushes_in_a_deleted_working_directory(tmp_path, monkeypatch):
    (release := tmp_path / "release").mkdir()
    monkeypatch.chdir(release)
    release.rmdir()
    with LocalStore(tmp_path / "store") as store, store.client() as client:
        flush(client)
    monkeypatch.setenv("PATH", "")
    assert Path(own_command()).is_absolute()


@pytest.mark.parametrize("engine", ["lsm", "rocks"])
def test_files_of_a_node_are_private_whatever_the_umask(tmp_path, monkeypatch, engine):
    if engine == "rocks":
        pytest.importorskip("rocksdict")
    monkeypatch.setenv("KVBUS_STORAGE__ENGINE", engine)
    umask = os.umask(0)
    try:
        with LocalStore(tmp_path) as store, store.client() as client:
            client.put("cart", "beer")
    finally:
        os.umask(umask)
    paths = [tmp_path / "n1" / "data", *(path for path in (tmp_path / "n1" / "data").rglob("*") if path.is_file())]
    assert len(paths) > 3
    assert [path for path in paths if path.stat().st_mode & 0o077] == []


def test_store_does_not_notify_the_service_manager_of_its_program(tmp_path, monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{manager.getsockname()[1:].decode()}")
        LocalStore(tmp_path).close()
        with pytest.raises(BlockingIOError):
            manager.recv(100, socket.MSG_DONTWAIT)


def test_store_ignores_the_variables_that_describe_another_node(tmp_path, monkeypatch):
    (elsewhere := tmp_path / "elsewhere").mkdir()
    monkeypatch.setenv("KVBUS_NODE__DATA_DIR", str(elsewhere))
    monkeypatch.setenv("KVBUS_NODE__NAME", "other")
    monkeypatch.setenv("KVBUS_LISTEN__CLIENT", "no address")
    monkeypatch.setenv("KVBUS_CLUSTER__JOIN", '["no address"]')
    with LocalStore(tmp_path / "store") as store, store.client() as client:
        assert client.hello()["node"] == "n1"
    assert list(elsewhere.iterdir()) == []


def test_store_is_committed_with_its_keys_only_after_its_gitignore_is_deleted(tmp_path):
    def untracked():
        return output_of("git", "ls-files", "--others", "--exclude-standard", cwd=tmp_path).split()

    output_of("git", "init", "-q", str(tmp_path))
    LocalStore(tmp_path / "data").close()
    assert untracked() == []
    (tmp_path / "data" / ".gitignore").unlink()
    assert "data/keys/cluster.key" in untracked()
