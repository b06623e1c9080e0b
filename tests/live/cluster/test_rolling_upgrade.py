"""Rolling upgrades from earlier releases, which are extracted from the git history."""

import json
import os
import shutil
import threading
from collections import Counter
from contextlib import closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from time import monotonic, sleep

import pytest

from kvbus import Client
from kvbus.errors import KvbusError, NoQuorum, Unsupported
from kvbus.local.folder import ClusterFolder
from kvbus.local.launch import readiness, start_stopped
from tests.live.bulk_data import (
    assert_replica_has_bulk_data,
    empty_directory,
    wait_until_filled,
    write_bulk_data,
)
from tests.live.local_cluster import LocalCluster, run_kvbus, unstarted_cluster
from tests.live.old_code import extract, run_code_of
from tests.live.polling import wait_for
from tests.live.threads import in_threads

pytestmark = pytest.mark.timeout(300)

LATEST_RELEASE = "7fd54223"
WITHOUT_AUTOMATIC_JOINS = "2453fcea"
WITHOUT_ADOPTION = "4c37147a"
WITHOUT_POSITIONS = "90804ebf"
WITHOUT_HANG_DETECTION = "48741ce0"
WITHOUT_SORTED_LOADS = "d7f1b7ea"
WITHOUT_FRAGMENTS = "ae043fd9"
WITHOUT_SWITCHES = "11d66297"
PREVIOUS = "6b94003"
WITHOUT_INCR = "ba072fe"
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


def sees_all_members(cluster, name):
    return readiness(cluster.node(name).http)["members"] == dict.fromkeys(cluster.names, "up")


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
def load(cluster, cp_keyspace="bank"):
    """Run writes, touches and increments. None may fail or be lost, and no increment may be applied twice."""
    failures, sums, written, is_over = [], [], {"default": {}, cp_keyspace: {}}, threading.Event()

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

    work = [(write, "default"), (write, cp_keyspace), (increment, cp_keyspace)] * 2
    work += [(renew, "default"), (renew, cp_keyspace)]
    with in_threads(is_over, [partial(run, number, *each) for number, each in enumerate(work)]):
        sleep(MIXED_SECONDS)
        yield
    assert failures == []
    assert len(sums) > 100
    assert sorted(sums) == list(range(1, len(sums) + 1))
    with Client(cluster.addresses, keyspace=cp_keyspace) as client:
        assert client.incr(b"counter", 0) == len(sums)
    for keyspace, values in written.items():
        assert len(values) > 100
        with Client(cluster.addresses, keyspace=keyspace) as client:
            assert [reply.values for reply in client.get_many(values)] == list(values.values())


def upgrade_all(cluster):
    for name in cluster.names:
        upgrade(cluster, name)
        sleep(MIXED_SECONDS)


@pytest.mark.parametrize(
    "release",
    [
        pytest.param(LATEST_RELEASE, marks=pytest.mark.slow),
        *(
            pytest.param(each, marks=pytest.mark.long)
            for each in (
                WITHOUT_AUTOMATIC_JOINS,
                WITHOUT_ADOPTION,
                WITHOUT_POSITIONS,
                WITHOUT_HANG_DETECTION,
                WITHOUT_SORTED_LOADS,
                WITHOUT_FRAGMENTS,
                WITHOUT_SWITCHES,
                PREVIOUS,
            )
        ),
    ],
)
def test_no_operation_fails_during_a_rolling_upgrade(tmp_path, release):
    with old_cluster(tmp_path, release) as cluster, load(cluster):
        upgrade_all(cluster)
        assert [name for name in cluster.names if identity(cluster, name).keys() & {"filling", "rebuilt_in"}] == []
        assert all(identity(cluster, name)["met_founders"] for name in cluster.names)


@pytest.mark.slow
def test_upgraded_cluster_reports_no_loss_and_refuses_the_keys_of_emptied_owners(tmp_path):
    with old_cluster(tmp_path, LATEST_RELEASE, nodes=4) as cluster:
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
def test_cluster_that_the_latest_release_has_adopted_is_upgraded_without_a_rebuild(tmp_path):
    with old_cluster(tmp_path, LATEST_RELEASE) as original:
        with_code_of(original.folder, LATEST_RELEASE).command("add")
        wait_until_filled(original, "n4")
        original.down()
    with unstarted_cluster(tmp_path / "moved", nodes=4, settings=f'{SETTINGS}[cluster]\nname = "c"\n') as cluster:
        for name in cluster.names:
            shutil.copytree(original.data(name), cluster.data(name), dirs_exist_ok=True)
            run_code_of(
                tmp_path / LATEST_RELEASE, ["adopt", "--config", cluster.node(name).config, "--token", "monday"]
            )
        with_code_of(cluster.folder, LATEST_RELEASE).command("up")
        assert not any(is_upgraded(cluster, name) for name in cluster.names)
        with load(cluster):
            upgrade_all(cluster)
            assert not any(identity(cluster, name).keys() & {"filling", "rebuilt_in"} for name in cluster.names)
            upgrade(cluster, "n2", empty=True)


@pytest.mark.long
def test_no_operation_fails_during_a_rolling_upgrade_after_a_topology_change(tmp_path):
    with old_cluster(tmp_path, PREVIOUS) as cluster:
        with cluster.connect("n1") as wire:
            assert wire.ask(op="admin.keyspace", name="ledger", mode="cp")["ok"]
        sleep(MIXED_SECONDS)
        with load(cluster, "ledger"):
            upgrade_all(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("receiver", ["new", "old"])
def test_rebuild_and_join_work_between_this_version_and_the_latest_release(tmp_path, receiver):
    with old_cluster(tmp_path, LATEST_RELEASE) as cluster:
        started_at = monotonic()
        write_bulk_data(cluster)
        run = (cluster if receiver == "new" else with_code_of(cluster.folder, LATEST_RELEASE)).command
        if receiver == "old":
            upgrade(cluster, "n1")
            upgrade(cluster, "n2")
        cluster.stop("n3")
        empty_directory(cluster, "n3", started_at)
        for name, command in (("n3", ("start", "n3")), ("n4", ("add",))):
            run(*command)
            wait_until_filled(cluster, name)
            assert is_upgraded(cluster, name) == (receiver == "new")
            assert_replica_has_bulk_data(cluster, name)


@pytest.mark.long
def test_an_emptied_node_is_rebuilt_by_nodes_of_the_previous_release(tmp_path):
    with old_cluster(tmp_path, PREVIOUS) as cluster, load(cluster):
        # A new data directory is accepted only if its incarnation, which counts periods of 15 s, is higher.
        sleep(30)
        upgrade(cluster, "n3", empty=True)
        upgrade(cluster, "n1")
        sleep(MIXED_SECONDS)


@pytest.mark.long
def test_a_node_joins_through_members_of_the_previous_release(tmp_path):
    with old_cluster(tmp_path, PREVIOUS) as cluster, load(cluster):
        cluster.command("add")
        assert [is_upgraded(cluster, name) for name in cluster.names] == [False, False, False, True]
        with cluster.connect("n4") as wire:
            wait_for(lambda: not wire.ask(op="stats")["stats"]["moving_replicas"], seconds=120, pause_seconds=0.2)


def owners(cluster, name):
    """Return the owners of each partition in order of preference, as one node reports them."""
    with Client(cluster.node(name).client, routing="direct") as client:
        topology = client.topology()
    assert "copysets" not in topology
    return [[topology["nodes"][owner]["name"] for owner in row] for row in topology["owners"]]


@pytest.mark.long
def test_an_upgraded_cluster_keeps_every_owner_and_can_grow(tmp_path):
    # The placement of epoch 1 is computed from the configuration. With six nodes, copysets would give two replica sets.
    with old_cluster(tmp_path, PREVIOUS, nodes=6) as cluster:
        values = {b"old-%d" % number: b"%d" % number for number in range(1000)}
        with Client(cluster.addresses, deadline_ms=30_000) as client:
            for keyspace in ("default", "bank"):
                client.put_many(values, keyspace=keyspace, raise_on_error=True)
        before = owners(cluster, "n1")
        assert len(set(map(frozenset, before))) > 2
        for name in cluster.names:
            upgrade(cluster, name)
            assert [each for each in cluster.names if owners(cluster, each) != before] == []
        with load(cluster):
            cluster.command("add")
            sleep(MIXED_SECONDS)
        after = owners(cluster, "n7")
        gained = Counter(name for old, new in zip(before, after, strict=True) for name in new if name not in old)
        assert gained.keys() == {"n7"}
        assert gained["n7"] == pytest.approx(sum(map(len, after)) / 7, rel=0.1)
        with Client(cluster.addresses, deadline_ms=30_000) as client:
            for keyspace in ("default", "bank"):
                assert [reply.value for reply in client.get_many(values, keyspace=keyspace)] == list(values.values())


@pytest.mark.long
def test_incr_is_refused_until_the_last_member_supports_it(tmp_path):
    with old_cluster(tmp_path, WITHOUT_INCR) as cluster:
        for upgraded, outdated in (("n1", "n2, n3"), ("n2", "n3")):
            upgrade(cluster, upgraded)
            wait_for(partial(sees_all_members, cluster, "n1"), seconds=30, pause_seconds=0.05)
            with cluster.connect("n1") as wire:
                error = wire.ask(op="incr", ks="bank", key=b"counter")["error"]
            assert error["code"] == Unsupported.code
            assert f"not supported by {outdated};" in error["message"]
        upgrade(cluster, "n3")
        with Client(cluster.addresses, keyspace="bank") as client:
            assert [client.incr(b"%d" % number) for number in range(40)] == [1] * 40


@pytest.mark.long
def test_switch_of_modes_is_refused_and_names_the_member_that_is_not_upgraded(tmp_path):
    with old_cluster(tmp_path, WITHOUT_SWITCHES) as cluster:
        command = ("keyspace", "set", "default", "--mode", "cp", "--yes", "--dir", str(cluster.folder))
        upgrade(cluster, "n1")
        upgrade(cluster, "n3")
        refused = run_kvbus(*command)
        assert refused.returncode == 1
        assert "the version of kvbus on n2 cannot switch modes" in refused.stderr
        assert not any(cluster.folder.rglob("topology.json"))
        upgrade(cluster, "n2")
        assert run_kvbus(*command).returncode == 0
