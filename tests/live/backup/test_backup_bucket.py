"""Backups in a real S3-compatible server on loopback. The test needs SeaweedFS's program ``weed`` on the path."""

import json
import os
import signal
import subprocess
from shutil import which

import pytest

from kvbus.backup.repository import Repository
from kvbus.backup.stores import open_store
from kvbus.cli.connection import listens
from tests.live.backups import BANK, contents, fill, partitions
from tests.live.cluster_commands import kvbus
from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.polling import wait_for
from tests.live.ports import free_base_port

pytestmark = [pytest.mark.long, pytest.mark.skipif(which("weed") is None, reason="needs SeaweedFS (weed)")]
URL, KEY_ID, SECRET = "s3://backups/some/prefix", "kvbus-test", "kvbus-test-secret"


@pytest.fixture
def s3(tmp_path, monkeypatch):
    """Run SeaweedFS with one bucket and one user, and point the environment at it."""
    base, folder = free_base_port(1), tmp_path / "weed"
    folder.mkdir()
    user = {"name": "test", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    ports = [f"-{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
    command = [
        "weed", "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.ip.bind=127.0.0.1",
        "-master.telemetry=false", "-master.volumeSizeLimitMB=16", "-volume.max=32", "-s3", "-s3.port.iceberg=0",
        f"-s3.config={folder / 's3.json'}", *(f"{flag}={base + number}" for number, flag in enumerate(ports)),
    ]  # fmt: skip
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{base}")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as server:
        try:
            wait_for(lambda: server.poll() is not None or listens(f"tcp://127.0.0.1:{base}"))
            assert server.poll() is None, (folder / "log").read_text()
            shell = ["weed", "shell", f"-master=127.0.0.1:{base + 2}.{base + 3}"]
            subprocess.run(shell, input=b"s3.bucket.create -name backups\n", check=True, timeout=60, cwd=folder)
            yield
        finally:
            server.send_signal(signal.SIGKILL)


def test_backup_verify_keep_and_restore(s3, tmp_path, monkeypatch):
    with local_cluster(tmp_path / "source", settings=partitions(8) + BANK) as source:
        for _ in range(3):
            filled = {keyspace: fill(source, keyspace, 2000) for keyspace in ("default", "bank")}
            newest = json.loads(kvbus(source, "backup", URL, "--keep", 2, "-o", "json"))
    listed = json.loads(run_kvbus("backups", URL, "--verify", "-o", "json").stdout)["backups"]
    assert [each["verified"] for each in listed] == [True, True]
    assert (listed[-1]["name"], len(newest["deleted"])) == (newest["name"], 1)

    repository, store = Repository(URL), open_store(URL, os.environ)
    assert len(list(store.files("objects"))) == 3 * 16
    monkeypatch.setattr("kvbus.backup.repository._GRACE_SECONDS", -86_400)
    repository.prune(2, repository.read_manifest(newest["name"]), repository.names(), list(filled))
    assert len(list(store.files("objects"))) == 2 * 16

    with local_cluster(tmp_path / "target", nodes=1) as target:
        kvbus(target, "restore", URL)
        assert {keyspace: contents(target, keyspace) for keyspace in filled} == filled
        corrupt, missing, *_ = repository.read_manifest(newest["name"]).objects
        store.write("objects", corrupt.name, b"other bytes")
        store.delete("objects", missing.name)
        done = run_kvbus("backups", URL, "--verify")
        assert (done.returncode, "is corrupt" in done.stderr, "is missing" in done.stderr) == (1, True, True)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        assert "check the endpoint, the bucket and the credentials" in kvbus(target, "backup", URL, code=1)


def test_changes_are_archived_listed_in_pages_and_deleted_with_their_last_backup(s3, tmp_path, monkeypatch):
    monkeypatch.setattr("kvbus.backup.bucket_store._LISTED_FILES", 2)
    with local_cluster(tmp_path / "source", nodes=1, settings=partitions(4) + BANK) as source:
        kvbus(source, "keyspace", "set", "bank", "--history-ms", 600_000)
        for _ in range(3):
            fill(source, "bank", 100)
            kvbus(source, "backup", URL)
        store = open_store(URL, os.environ)
        (history,) = store.folders("changes")
        assert len({name for name, _ in store.files(f"changes/{history}")}) == 5
        assert len(json.loads(run_kvbus("backups", URL, "--verify", "-o", "json").stdout)["periods"]) == 1
        kvbus(source, "keyspace", "set", "bank", "--history-ms", 0)
        kvbus(source, "backup", URL, "--keep", 1)
    assert not list(store.files("changes"))
