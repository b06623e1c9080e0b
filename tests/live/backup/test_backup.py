"""``kvbus backup`` and ``kvbus restore`` on real clusters."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from shutil import copytree, rmtree
from threading import Event
from unittest.mock import ANY

import pytest
from typer.testing import CliRunner

from kvbus import Client
from kvbus.backup.page_writer import BulkClient, PageWriter
from kvbus.backup.repository import Repository
from kvbus.cli.main import app
from kvbus.client.machine.batching import Frame
from kvbus.core.backup.marker import MARKER_KEY, Marker
from kvbus.core.backup.page import Page
from kvbus.core.backup.selection import KeySelection
from kvbus.errors import ClientError, Conflict
from tests.live.backups import BANK, contents, fill, partitions
from tests.live.cluster_commands import kvbus
from tests.live.command_server import environment
from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.polling import wait_for
from tests.live.restores import wait_for_restored_key

pytestmark = pytest.mark.tier("data")
MOMENT = {"time_ms": ANY, "cursor": None}
"""The further fields of a restored keyspace that has no history."""


def started(cluster, *arguments):
    command = [sys.executable, "-m", "kvbus", *map(str, arguments), "--dir", str(cluster.folder)]
    return subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("single"), nodes=1, settings=partitions(8) + BANK) as cluster:
        yield cluster


@pytest.mark.slow
def test_backup_under_writes_and_a_crash_restores_into_one_node_and_into_five(tmp_path):
    acknowledged, stop, place = [], Event(), tmp_path / "backups"

    def write_chain(addresses):
        with Client(addresses) as client:
            for number in count():
                keyspace = ("bank", "ledger", "default")[number % 3]
                with suppress(ClientError):
                    if not client.put(b"chain%d" % number, b"x", keyspace=keyspace).degraded:
                        acknowledged.append((keyspace, number))
                if stop.is_set():
                    return

    with local_cluster(tmp_path / "three", settings=partitions(16) + BANK) as source, ThreadPoolExecutor() as pool:
        kvbus(source, "keyspace", "add", "ledger", "--mode", "cp")
        filled = {keyspace: fill(source, keyspace, 10_000) for keyspace in ("bank", "default")}
        writer = pool.submit(write_chain, source.addresses)
        try:
            wait_for(lambda: len(acknowledged) > 50)
            before = list(acknowledged)
            with started(source, "backup", place) as backup:
                wait_for((place / "objects").exists)
                source.signal("n1", signal.SIGKILL)
                assert not (place / "manifests").exists()
                said = backup.communicate(timeout=90)[0]
                assert backup.returncode == 0, said
        finally:
            stop.set()
        writer.result()
        assert time.time() - source.metric("n2", "kvbus_last_backup_timestamp_seconds") < 120
    restored = []
    for nodes, number in ((1, 4), (5, 32)):
        with local_cluster(tmp_path / str(nodes), nodes=nodes, settings=partitions(number)) as target:
            kvbus(target, "restore", place)
            restored.append({keyspace: contents(target, keyspace) for keyspace in ("bank", "ledger", "default")})
    assert restored[0] == restored[1]
    assert all(filled[keyspace].items() <= restored[0][keyspace].items() for keyspace in filled)
    assert all(b"chain%d" % number in restored[0][keyspace] for keyspace, number in before)
    has_cp = [
        b"chain%d" % number in restored[0][keyspace] for keyspace, number in acknowledged if keyspace != "default"
    ]
    assert has_cp == sorted(has_cp, reverse=True)
    assert not has_cp[-1]


def test_restore_keeps_siblings_and_expiry_and_rejects_old_revisions(single, tmp_path):
    with Client(single.addresses) as client:
        client.put(b"a/cart", b"apple")
        client.put(b"a/cart", b"pear", ctx=b"")
        stale = client.put(b"a/lock", b"anna", keyspace="bank", ttl_ms=600_000).rev
        client.put(b"a/token", b"v", keyspace="bank", ttl_ms=2000)
        kvbus(single, "backup", tmp_path)
        wait_for(lambda: not client.get(b"a/token", keyspace="bank").values)
    # The keyspace default of the new cluster exists already, and its log starts again.
    with local_cluster(tmp_path / "new", nodes=1, mode="cp", settings=partitions(8)) as target:
        assert "has mode cp" in kvbus(target, "restore", tmp_path, code=1)
        exact = "restore", str(tmp_path), "--ks", "bank", "--into", "other", "--exact", "--dir", str(target.folder)
        assert "the backup was taken from another cluster" in run_kvbus(*exact).stderr
        assert "1 keys restored" in kvbus(
            target, "restore", tmp_path, "--ks", "bank", "--into", "default", "--prefix", "a/"
        )
        kvbus(target, "restore", tmp_path, "--ks", "default", "--into", "carts", "--prefix", "a/")
        assert contents(target, "carts") == {b"a/cart": [b"apple", b"pear"]}
        assert contents(target, "default") == {b"a/lock": [b"anna"]}
        with Client(target.addresses) as client:
            lock = client.get(b"a/lock", with_ttl=True)
            assert 500_000 < lock.ttls_ms[0] < 598_500
            for revision in range(1, stale + 10):
                with pytest.raises(Conflict):
                    client.cas(b"a/lock", b"thief", rev=revision)
            assert client.cas(b"a/lock", b"bert", rev=lock.rev).rev > stale


@pytest.mark.parametrize("keyspace", ["default", "bank"])
def test_if_absent_undoes_a_delete_and_keeps_newer_values(single, tmp_path, keyspace):
    original = fill(single, keyspace, 3, b"b/")
    kvbus(single, "backup", tmp_path, "--ks", keyspace)
    with Client(single.addresses, keyspace=keyspace) as client:
        revision = client.get(b"b/0").rev
        client.delete(b"b/0")
        client.put(b"b/1", b"newer")
        assert "already has keys" in kvbus(single, "restore", tmp_path, "--prefix", "b/", code=1)
        counts = json.loads(kvbus(single, "restore", tmp_path, "--prefix", "b/", "--if-absent", "-o", "json"))
        assert counts["keyspaces"] == {keyspace: {"restored": 1, "expired": 0, "present": 2} | MOMENT}
        assert contents(single, keyspace, b"b/") == original | {b"b/1": [b"newer"]}
        if revision is not None:
            with pytest.raises(Conflict):
                client.cas(b"b/0", b"v", rev=revision)
    kvbus(single, "restore", tmp_path, "--prefix", "b/", "--overwrite")
    assert contents(single, keyspace, b"b/") == original
    assert "no key" in kvbus(single, "restore", tmp_path, "--prefix", "typo", code=3)


@pytest.mark.parametrize("hash_tag", [False, True])
def test_exact_restore_with_parts_undoes_the_changes_of_one_tenant(single, tmp_path, hash_tag):
    prefix, saved = f"order-{hash_tag}/", {(tenant, number): "good" for tenant in (42, 43) for number in range(3)}
    restore = "restore", tmp_path, "--prefix", prefix, "--exact", "--yes", "-o", "json", "--parts"
    with Client(single.addresses, keyspace="bank") as client:
        orders = client.collection(prefix, hash_tag=hash_tag)
        orders.put_many(saved)
        kvbus(single, "backup", tmp_path, "--ks", "bank")
        orders.clear()
        orders.put_many({(tenant, 9): "bad" for tenant in (42, 43, 44)})
        with client.lock("unselected", ttl_ms=6000) as lock:
            for tenant, restored in ((42, 3), (44, 0)):
                done = run_kvbus(*map(str, restore), f"[{tenant}]", "--dir", str(single.folder))
                assert "bank: 1 key that the backup lacks will be deleted" in done.stderr
                assert f"the target is cluster {client.hello()['cluster']}\n" in done.stderr
                counts = {"restored": restored, "expired": 0, "present": 0, "deleted": 1}
                assert json.loads(done.stdout)["keyspaces"] == {"bank": counts | MOMENT}
            # Wait for a renewal of the lock.
            assert not lock.wait_lost(2500)
        assert dict(orders.items()) == {(42, 0): "good", (42, 1): "good", (42, 2): "good", (43, 9): "bad"}
    assert "no key" in kvbus(single, *restore, "[45]", code=3)


def test_damage_is_detected_before_the_restore_changes_anything(single, tmp_path):
    fill(single, "bank", 100, b"c/")
    kvbus(single, "backup", tmp_path / "good", "--ks", "bank")
    (manifest,) = (tmp_path / "good" / "manifests").iterdir()
    last = "objects/" + json.loads(manifest.read_text().splitlines()[0])["keyspaces"]["bank"]["objects"][-1][0]

    def flip(path):
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)

    cases = [
        (flip, last, "is corrupt"),
        (os.unlink, last, "is missing"),
        (flip, f"manifests/{manifest.name}", "checksum does not match"),
        (rmtree, "manifests", "no complete backup"),
    ]
    with Client(single.addresses) as client:
        epoch = client.topology()["epoch"]
        for number, (damage, path, message) in enumerate(cases):
            place = copytree(tmp_path / "good", tmp_path / str(number))
            damage(place / path)
            assert message in kvbus(single, "restore", place, "--ks", "bank", "--into", "never", code=1)
        assert (client.topology()["epoch"], "never" in client.hello()["keyspaces"]) == (epoch, False)


def test_a_page_is_written_in_full_size_frames(single, monkeypatch):
    sizes, encode, page = [], Frame.encode, Page()
    for number in range(2048):
        page.add(b"f/%d" % number, b"v")

    def counted(frame, *arguments):
        sizes.append(len(frame.operations))
        return encode(frame, *arguments)

    async def write():
        async with BulkClient(single.addresses) as client:
            await PageWriter(client, "default", if_absent=False).write(page)

    monkeypatch.setattr(Frame, "encode", counted)
    asyncio.run(write())
    assert [size for size in sizes if size > 1] == [1024, 1024]
    assert len(contents(single, "default", b"f/")) == 2048


def test_ctrl_c_reports_that_the_restore_is_unfinished(single, tmp_path):
    fill(single, "default", 20_000, b"e/")
    kvbus(single, "backup", tmp_path, "--ks", "default")
    kvbus(single, "keyspace", "add", "stopped")
    # A shell that runs the tests in the background ignores SIGINT, and the command would inherit that.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    restore = started(single, "restore", tmp_path, "--ks", "default", "--into", "stopped")
    signal.signal(signal.SIGINT, previous)
    with Client(single.addresses, keyspace="stopped") as client, restore:
        wait_for_restored_key(client, b"e/")
        restore.send_signal(signal.SIGINT)
        said = restore.communicate(timeout=30)[0]
        (fence,) = client.topology()["fences"]
    abandon = f"kvbus restore --abandon {fence['id']}"
    assert (restore.returncode, said) == (
        130,
        "interrupted; the restore is unfinished, so run the same command again; until then, its keys stay fenced, "
        f"unless you abandon it with: {abandon}\n",
    )
    finish = f"kvbus restore {tmp_path} --ks default --into stopped"
    assert f"finish it with: {finish}; or abandon it with: {abandon}" in kvbus(single, "check", code=1)
    assert json.loads(kvbus(single, "status", "-o", "json"))["restores"] == [fence]
    assert "is abandoned" in kvbus(single, *abandon.split()[1:])
    assert contents(single, "stopped")


def test_interrupted_restore_runs_again_without_overwrite(single, tmp_path):
    original = fill(single, "default", 20_000, b"d/")
    kvbus(single, "backup", tmp_path, "--ks", "default")
    arguments = ("restore", tmp_path, "--ks", "default", "--into", "resumed", "--prefix", "d/")
    kvbus(single, "keyspace", "add", "resumed")
    with Client(single.addresses, keyspace="resumed") as client, started(single, *arguments) as restore:
        wait_for_restored_key(client, b"d/")
        restore.kill()
        assert client.get(MARKER_KEY).values
    assert "unfinished restore" in kvbus(single, *arguments[:-2], code=1)
    kvbus(single, *arguments)
    assert contents(single, "resumed") == original
    assert "already has keys" in kvbus(single, *arguments, code=1)


def test_keep_and_restore_tell_clusters_of_one_name_apart(single, tmp_path):
    fill(single, "default", 3, b"g/")
    made = json.loads(kvbus(single, "backup", tmp_path, "--ks", "default", "-o", "json"))
    real, cluster = made["name"], made["cluster"]
    with local_cluster(tmp_path / cluster, nodes=1, settings=partitions(4)) as new:
        assert f"--keep left {real}: from another cluster" in kvbus(new, "backup", tmp_path, "--keep", 1)
        question = kvbus(new, "restore", tmp_path, code=1)
        assert (real in question, "choose a backup with --at" in question, contents(new, "default")) == (True, True, {})
        # An interrupted restore has answered the question, so the same command continues it.
        with Client(new.addresses) as client:
            client.put(MARKER_KEY, Marker(real, {"default": "default"}, KeySelection(b"g/")).encode())
            client.put(b"g/0", b"half")
        assert "restore into default was unfinished" in kvbus(new, "backup", tmp_path, "--keep", 1, code=1)
        kvbus(new, "restore", tmp_path, "--at", real, "--prefix", "g/1", "--if-absent")
        with Client(new.addresses) as client:
            assert client.get(MARKER_KEY).values
        assert MARKER_KEY not in contents(new, "default")
        assert f"backup of cluster {cluster}, taken " in kvbus(new, "restore", tmp_path, "--prefix", "g/")
        assert contents(new, "default") == contents(single, "default", b"g/")
    listed = json.loads(run_kvbus("backups", str(tmp_path), "-o", "json").stdout)["backups"]
    assert {each["cluster"] for each in listed} == {cluster}
    assert [each["cluster_id"] == listed[0]["cluster_id"] for each in listed] == [True, False, False]


def test_keep_tells_a_dropped_keyspace_from_one_that_is_not_selected(single, tmp_path):
    def back_up(*options):
        return json.loads(kvbus(single, "backup", tmp_path, "--ks", "bank", *options, "-o", "json"))

    kvbus(single, "keyspace", "add", "week")
    first, last = (back_up("--ks", "week")["name"] for _ in range(2))
    assert back_up("--keep", 1)["deleted"] == []
    kvbus(single, "keyspace", "drop", "week", "--yes")
    made = back_up("--keep", 1)
    assert first in made["deleted"]
    assert Repository(str(tmp_path)).names() == [last, made["name"]]


def test_interrupted_overwrite_makes_the_next_backup_degraded(single, tmp_path):
    fill(single, "default", 20_000, b"h/")
    kvbus(single, "backup", tmp_path, "--ks", "default")
    kvbus(single, "keyspace", "add", "merged")
    arguments = ("restore", tmp_path, "--ks", "default", "--into", "merged", "--prefix", "h/", "--overwrite")
    with Client(single.addresses, keyspace="merged") as client, started(single, *arguments) as restore:
        wait_for_restored_key(client, b"h/")
        restore.kill()
    assert "was unfinished" in kvbus(single, "backup", tmp_path, "--ks", "merged", "--keep", 1, code=1)
    assert "unfinished restore" in kvbus(
        single, *arguments[:-1], "--at", min(Repository(str(tmp_path)).names()), code=1
    )
    kvbus(single, *arguments)
    kvbus(single, "backup", tmp_path, "--ks", "merged")


def test_expiry_follows_the_cluster_if_the_clock_of_the_command_is_wrong(single, tmp_path, monkeypatch):
    with Client(single.addresses) as client:
        client.put(b"i/session", b"v", ttl_ms=600_000)
        for module in ("cli.backup.create", "backup.page_writer"):
            monkeypatch.setattr(f"kvbus.{module}.time_ns", lambda: time.time_ns() + 7200 * 10**9)
        into = ["--ks", "default", "--into", "timed", "--prefix", "i/"]
        for arguments in (["backup", str(tmp_path), "--ks", "default"], ["restore", str(tmp_path), *into]):
            done = CliRunner().invoke(app, [*arguments, "--dir", str(single.folder), "-o", "json"])
            assert json.loads(done.stdout)["taken_at_ms"] == pytest.approx(time.time() * 1000, abs=60_000)
        assert 500_000 < client.get(b"i/session", keyspace="timed", with_ttl=True).ttl_ms <= 600_000


def test_restore_that_cannot_set_a_history_fails_until_the_operator_does_without(single, tmp_path):
    kvbus(single, "keyspace", "add", "events", "--mode", "cp", "--history-ms", 60_000)
    events = fill(single, "events", 3)
    kvbus(single, "backup", tmp_path / "backups", "--ks", "events")
    kvbus(single, "keyspace", "drop", "events", "--yes")
    # A cluster with the maximum number of partitions cannot have a history.
    with local_cluster(tmp_path / "c", nodes=1, settings=partitions(65_536) + "raft_groups = 1\n") as cluster:
        output = kvbus(cluster, "restore", tmp_path / "backups", code=1)
        kvbus(cluster, *output.partition("first run: kvbus ")[2].partition("(")[0].split())
        assert "events: 3 keys restored" in kvbus(cluster, "restore", tmp_path / "backups")
        assert contents(cluster, "events") == events
