"""Rolling upgrades from the previous release, which is extracted from the git history."""

import json
import os
import shutil
import threading
from contextlib import closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from time import monotonic, sleep

import pytest

from kvbus import Client
from kvbus.errors import KvbusError, NoQuorum
from kvbus.local.folder import ClusterFolder
from kvbus.local.launch import readiness, start_stopped
from tests.live.bulk_data import (
    assert_replica_has_bulk_data,
    empty_directory,
    wait_until_filled,
    write_bulk_data,
)
from tests.live.local_cluster import LocalCluster, unstarted_cluster
from tests.live.old_code import extract, run_code_of
from tests.live.polling import wait_for
from tests.live.releases.commits import PREVIOUS_RELEASE, RELEASES
from tests.live.threads import in_threads

pytestmark = pytest.mark.timeout(300)

SETTINGS = '[keyspaces.default]\n[keyspaces.bank]\nmode = "cp"\n'
MIXED_SECONDS = 2


def with_code_of(folder, commit):
    """Return the cluster in ``folder`` with the commands of ``commit``. The nodes that they start use that code too."""
    return LocalCluster(folder, partial(run_code_of, folder.parent / commit))


@contextmanager
def old_cluster(tmp_path, commit, nodes=3):
    """Run nodes of ``commit``. The cluster's own commands start nodes of the code under test."""
    source, folder = tmp_path / commit, tmp_path / "c"
    extract(commit, source)
    with closing(LocalCluster(folder)) as cluster:
        with_code_of(folder, commit).up(nodes, SETTINGS, room=2)
        assert not any(is_upgraded(cluster, name) for name in cluster.names)
        yield cluster


def identity(cluster, name):
    return json.loads(Path(cluster.node(name).data_dir, "node.json").read_bytes())


def is_upgraded(cluster, name):
    """Earlier releases run from the extracted source, which ``PYTHONPATH`` names."""
    return (
        b"PYTHONPATH=%b" % bytes(cluster.folder.parent) not in Path(f"/proc/{cluster.pid(name)}/environ").read_bytes()
    )


def upgrade(cluster, name, *, empty=False):
    """Restart a node with the code under test, and wait for nothing but its /readyz."""
    cluster.stop(name)
    if empty:
        empty_directory(cluster, name)
    start_stopped(ClusterFolder(cluster.folder), name)
    http = cluster.node(name).http
    wait_for(lambda: readiness(http).get("ready"), lambda: readiness(http), pause_seconds=0.02)
    assert is_upgraded(cluster, name)


@contextmanager
def load(cluster):
    """Run writes, touches and increments. None may fail or be lost, and no increment may be applied twice."""
    failures, sums, written, is_over = [], [], {"default": {}, "bank": {}}, threading.Event()

    def write(keyspace, client, key):
        value = key if key[-1] % 2 else key + os.urandom(10_000 - len(key))
        client.put(key, value)
        written[keyspace][key] = [value]
        assert client.get(key).values == [value]
        if len(value) > len(key):
            # A batch is not a direct get, so its coordinator compares the replicas.
            assert [reply.values for reply in client.get_many([key, b"absent"])] == [[value], []]

    def increment(_keyspace, client, _key):
        sums.append(client.incr(b"counter"))

    def renew(_keyspace, client, key):
        client.put(key, b"1", ttl_ms=60_000)
        assert client.touch(key, 3_600_000)
        client.modify(key, lambda values: b"2")
        found = client.get(key, with_ttl=True)
        assert (found.values, found.ttl_ms > 3_000_000) == ([b"2"], True)

    def run(number, operation, keyspace):
        with Client(cluster.addresses, keyspace=keyspace) as client:
            for step in count():
                if is_over.wait(0.005):
                    return
                try:
                    operation(keyspace, client, b"%d-%d" % (number, step))
                except (KvbusError, AssertionError) as error:
                    failures.append(f"{operation.__name__} in {keyspace}: {error!r}")

    work = [(write, "default"), (write, "bank"), (increment, "bank")] * 2
    work += [(renew, "default"), (renew, "bank")]
    with in_threads(is_over, [partial(run, number, *each) for number, each in enumerate(work)]):
        sleep(MIXED_SECONDS)
        yield
    assert failures == []
    assert len(sums) > 100
    assert sorted(sums) == list(range(1, len(sums) + 1))
    with Client(cluster.addresses, keyspace="bank") as client:
        assert client.incr(b"counter", 0) == len(sums)
    for keyspace, values in written.items():
        assert len(values) > 100
        with Client(cluster.addresses, keyspace=keyspace) as client:
            assert [reply.values for reply in client.get_many(values)] == list(values.values())


def upgrade_all(cluster):
    for name in cluster.names:
        upgrade(cluster, name)
        sleep(MIXED_SECONDS)


def rebuild_and_join(cluster, commands, emptied, joining, started_at):
    """Empty one member and add another one, with the commands of ``commands`` and therefore with its version."""
    cluster.stop(emptied)
    empty_directory(cluster, emptied, started_at)
    for name, command in ((emptied, ("start", emptied)), (joining, ("add",))):
        commands.command(*command)
        wait_until_filled(cluster, name)
        assert is_upgraded(cluster, name) == (commands is cluster)
        assert_replica_has_bulk_data(cluster, name)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_no_call_fails_during_a_rolling_upgrade_with_rebuilds_and_joins_in_both_directions(tmp_path):
    with old_cluster(tmp_path, PREVIOUS_RELEASE) as cluster:
        started_at = monotonic()
        write_bulk_data(cluster)
        with load(cluster):
            rebuild_and_join(cluster, cluster, "n3", "n4", started_at)
            for name in ("n1", "n2"):
                upgrade(cluster, name)
                sleep(MIXED_SECONDS)
                assert not identity(cluster, name).keys() & {"filling", "rebuilt_in"}
                assert identity(cluster, name)["met_founders"]
            rebuild_and_join(cluster, with_code_of(cluster.folder, PREVIOUS_RELEASE), "n2", "n5", started_at)
            for name in ("n2", "n5"):
                upgrade(cluster, name)
                sleep(MIXED_SECONDS)


@pytest.mark.slow
def test_member_of_0_11_0_is_refused_with_its_upgrade_step(tmp_path):
    step = "upgrade every member to 0.12.0 before you install a later version, or stop all nodes"
    with old_cluster(tmp_path, RELEASES["0.11.0"]) as cluster:
        cluster.stop("n1")
        cluster.launch("n1")
        wait_for(lambda: step in cluster.log("n1"), lambda: cluster.log("n1"), seconds=60, pause_seconds=0.2)
        with Client(cluster.addresses[1:], keyspace="bank", deadline_ms=30_000) as client:
            client.put(b"key", b"kept")
        assert not readiness(cluster.node("n1").http).get("ready")
        cluster.terminate("n1")
        cluster.down()
        cluster.command("up")
        with Client(cluster.addresses, keyspace="bank", deadline_ms=30_000) as client:
            assert client.get(b"key").value == b"kept"


@pytest.mark.slow
def test_upgraded_cluster_reports_no_loss_and_refuses_the_keys_of_emptied_owners(tmp_path):
    with old_cluster(tmp_path, PREVIOUS_RELEASE, nodes=4) as cluster:
        keys = [b"%d" % number for number in range(200)]
        with Client(cluster.addresses, keyspace="bank") as client:
            client.put_many(dict.fromkeys(keys, b"kept"), raise_on_error=True)
        for name in cluster.names:
            upgrade(cluster, name)
        with Client(cluster.node("n4").client, keyspace="bank", routing="direct") as client:
            assert "losses" not in client.topology()
            for name in cluster.names[:3]:
                cluster.stop(name)
                empty_directory(cluster, name)
            for name in cluster.names[:3]:
                start_stopped(ClusterFolder(cluster.folder), name)
            wait_for(lambda: client.topology().get("losses", {}).get("refused"), seconds=90, pause_seconds=0.2)
            replies = client.get_many(keys, raise_on_error=False)
        assert {each.details.get("cause") for each in replies if isinstance(each, NoQuorum)} >= {"data_lost"}
        assert {each.value for each in replies if not isinstance(each, NoQuorum)} <= {b"kept"}


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_cluster_that_the_previous_release_has_adopted_is_upgraded_without_a_rebuild(tmp_path):
    with old_cluster(tmp_path, PREVIOUS_RELEASE) as original:
        with_code_of(original.folder, PREVIOUS_RELEASE).command("add")
        wait_until_filled(original, "n4")
        original.down()
    with unstarted_cluster(tmp_path / "moved", nodes=4, settings=f'{SETTINGS}[cluster]\nname = "c"\n') as cluster:
        for name in cluster.names:
            shutil.copytree(original.data(name), cluster.data(name), dirs_exist_ok=True)
            run_code_of(
                tmp_path / PREVIOUS_RELEASE, ["adopt", "--config", cluster.node(name).config, "--token", "monday"]
            )
        with_code_of(cluster.folder, PREVIOUS_RELEASE).command("up")
        assert not any(is_upgraded(cluster, name) for name in cluster.names)
        with load(cluster):
            upgrade_all(cluster)
            assert not any(identity(cluster, name).keys() & {"filling", "rebuilt_in"} for name in cluster.names)
            upgrade(cluster, "n2", empty=True)
