"""Backups that archive changes, and ``kvbus backup --follow``, on a real node."""

import json
import signal
import subprocess
import sys
import time

import pytest

from kvbus.backup.repository import Repository
from tests.live.backups import fill, partitions
from tests.live.cluster_commands import as_json, kvbus, run_on
from tests.live.command_server import environment
from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.polling import wait_for

pytestmark = pytest.mark.tier("data")
METRIC = 'kvbus_last_archive_timestamp_seconds{keyspace="app"}'


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    settings = partitions(4) + '[keyspaces.app]\nmode = "cp"\nhistory_ms = 600000\n'
    with local_cluster(tmp_path_factory.mktemp("single"), nodes=1, settings=settings) as cluster:
        yield cluster


def archived(location):
    return sorted(location.glob("changes/*/*"))


def listing(location):
    return json.loads(run_kvbus("backups", str(location), "-o", "json").stdout)


def test_backups_archive_the_changes_between_them_and_keep_deletes_older_ones(single, tmp_path):
    entries = []
    for _ in range(3):
        fill(single, "app", 10)
        entries.append(as_json(single, "backup", tmp_path, "--keep", 2))
        if len(entries) == 1:
            (first,) = archived(tmp_path)
    (period,) = listing(tmp_path)["periods"]
    assert (period["keyspace"], period["from_ms"]) == ("app", entries[1]["ended_at_ms"])
    assert period["to_ms"] >= entries[2]["ended_at_ms"]
    assert first not in archived(tmp_path)
    done = run_kvbus("backups", str(tmp_path), "--verify")
    assert (done.returncode, "app can be restored to any time from" in done.stdout) == (0, True)

    damaged = archived(tmp_path)[-2]
    damaged.write_bytes(b"other")
    done = run_kvbus("backups", str(tmp_path), "--verify")
    assert (done.returncode, f"{damaged.name} is corrupt" in done.stderr) == (1, True)


def test_backup_is_completed_and_deletes_nothing_if_archiving_fails(single, tmp_path):
    (tmp_path / "changes").write_text("a file in place of the folder")
    for _ in range(2):
        output = kvbus(single, "backup", tmp_path, "--keep", 1, code=1)
        assert "is complete, but the changes were not archived" in output
    assert len(listing(tmp_path)["backups"]) == 2


def test_follower_takes_a_backup_archives_and_reports_its_time(single, tmp_path):
    command = [sys.executable, "-m", "kvbus", "backup", tmp_path, "--follow", "--interval-ms", "200"]
    with subprocess.Popen([*command, "--dir", single.folder], env=environment(), stdout=subprocess.PIPE) as follower:
        try:
            assert follower.stdout.readline().startswith(b"backup 2")
            written_at = time.time()
            fill(single, "app", 10)
            wait_for(lambda: single.metric("n1", METRIC) > written_at)
            follower.send_signal(signal.SIGINT)
            follower.wait(10)
        finally:
            follower.kill()
    (period,) = listing(tmp_path)["periods"]
    assert period["to_ms"] > written_at * 1000
    assert [each.is_automatic for each in Repository(str(tmp_path)).catalog()[0].manifests] == [True]


def test_follower_archives_the_last_writes_when_it_is_stopped(single, tmp_path):
    command = [sys.executable, "-m", "kvbus", "backup", tmp_path, "--follow", "--interval-ms", "60000"]
    with subprocess.Popen([*command, "--dir", single.folder], env=environment(), stdout=subprocess.PIPE) as follower:
        try:
            assert follower.stdout.readline().startswith(b"backup 2")
            fill(single, "app", 10)
            written_at = time.time()
            follower.terminate()
            assert follower.wait(10) == 0
        finally:
            follower.kill()
    (period,) = listing(tmp_path)["periods"]
    assert period["to_ms"] >= int(written_at * 1000)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--follow --keep 2", "cannot be combined with --keep"),
        ("--follow --cl one", "cannot be combined with --cl"),
        ("--interval-ms 500", "requires --follow"),
    ],
)
def test_options_that_contradict_following_are_refused(single, tmp_path, options, message):
    assert message in run_on(single, "backup", tmp_path, *options.split(), code=2).stderr
