"""Nodes without their volumes wait instead of founding a new cluster."""

import shutil
import tomllib

import pytest
import tomli_w

from kvbus.errors import ClientError
from kvbus.local.launch import readiness
from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.polling import wait_for

VALUES = {b"key/%d" % number: b"value" for number in range(100)}
KEYSPACES = ("default", "bank")
SETTINGS = '[cluster]\npartitions = 8\n[keyspaces.default]\nmode = "ap"\n[keyspaces.bank]\nmode = "cp"\n'


def start_and_read(cluster, *names):
    for name in names:
        cluster.launch(name)
    wait_for(lambda: all(readiness(cluster.node(name).http).get("ready") for name in names), seconds=90)
    for keyspace in KEYSPACES:
        with cluster.client(names[0], deadline_ms=20_000) as client:
            replies = client.get_many(VALUES, keyspace=keyspace, raise_on_error=True)
        assert [reply.value for reply in replies] == list(VALUES.values())


def fill(cluster):
    with cluster.client("n1", deadline_ms=20_000) as client:
        for keyspace in KEYSPACES:
            client.put_many(VALUES, keyspace=keyspace, raise_on_error=True)


def empty(cluster, name):
    shutil.rmtree(cluster.data(name))
    cluster.data(name).mkdir()


def join_through(config, member):
    settings = tomllib.loads(config.read_text())
    del settings["cluster"]["initial_members"]
    settings["cluster"]["join"] = [member]
    config.write_text(tomli_w.dumps(settings))


def test_nodes_wait_for_their_volumes_but_are_still_rebuilt_and_joined(tmp_path):
    with local_cluster(tmp_path / "c", nodes=3, room=1, settings=SETTINGS) as cluster:
        fill(cluster)
        cluster.down()
        for name in (names := cluster.names):
            assert not (cluster.data(name) / "NEW_CLUSTER").exists()
            cluster.data(name).rename(tmp_path / name)
            cluster.data(name).mkdir()
            cluster.launch(name)
        wait_for(lambda: all("have no data" in str(readiness(cluster.node(name).http)) for name in names), seconds=60)
        for name in names:
            assert "has no data, so the node waits" in cluster.log(name)
            with cluster.client(name) as client, pytest.raises(ClientError, match="have no data"):
                client.get(b"key/1")
        for name in names:
            # Like a mount, this hides the empty directory of the running node.
            cluster.data(name).rename(tmp_path / f"hidden-{name}")
            (tmp_path / name).rename(cluster.data(name))
        wait_for(lambda: all("a volume was mounted there" in cluster.log(name) for name in names))
        for name in names:
            cluster.kill(name)
        start_and_read(cluster, *names)
        cluster.kill("n2")
        empty(cluster, "n2")
        start_and_read(cluster, "n2")
        cluster.command("add", "n4", "--timeout", "90")
        with cluster.client("n4", deadline_ms=20_000) as client:
            assert client.get(b"key/1", keyspace="bank").value == b"value"
            assert "losses" not in client.topology()


def test_emptied_founder_that_had_left_and_joined_again_is_rebuilt_with_its_first_file(tmp_path):
    with local_cluster(tmp_path / "c", nodes=3, settings=SETTINGS) as cluster:
        fill(cluster)
        config, member = cluster.folder / "n3" / "config.toml", cluster.node("n1").client
        cluster.kill("n3")
        assert run_kvbus("leave", "n3", "--lost", "--connect", member).returncode == 0
        first = config.read_text()
        join_through(config, member)
        empty(cluster, "n3")
        start_and_read(cluster, "n3")
        wait_for(lambda: "moving_replicas 0" in cluster.http("n3", "/metrics")[2].replace("0.0", "0"), seconds=60)
        cluster.kill("n3")
        config.write_text(first)
        empty(cluster, "n3")
        start_and_read(cluster, "n3")


def test_node_that_waits_to_join_exits_when_its_volume_is_mounted(tmp_path):
    with local_cluster(tmp_path / "c", nodes=1, room=1, settings=SETTINGS) as cluster:
        cluster.command("add", "n2", "--timeout", "90")
        cluster.down()
        cluster.data("n2").rename(tmp_path / "volume")
        cluster.data("n2").mkdir()
        cluster.launch("n2")
        wait_for((cluster.data("n2") / "LOCK").exists)
        cluster.data("n2").rename(tmp_path / "hidden")
        (tmp_path / "volume").rename(cluster.data("n2"))
        wait_for(lambda: "a volume was mounted there" in cluster.log("n2"), seconds=60)


def test_waiting_founder_joins_through_a_later_member_without_being_emptied_again(tmp_path):
    with local_cluster(tmp_path / "c", nodes=3, room=1, settings=SETTINGS) as cluster:
        cluster.command("add", "n4", "--timeout", "90")
        founders = cluster.names[:3]
        for name in founders:
            cluster.kill(name)
            empty(cluster, name)
        for name in founders:
            cluster.launch(name)
        wait_for(lambda: all("have no data" in cluster.log(name) for name in founders), seconds=60)
        cluster.kill("n1")
        join_through(cluster.folder / "n1" / "config.toml", cluster.node("n4").client)
        cluster.launch("n1")
        wait_for(lambda: all(readiness(cluster.node(name).http).get("ready") for name in founders), seconds=90)
        wait_for(lambda: "data_lost" in cluster.log("n4"))
        assert run_kvbus("accept-loss", "--yes", "--connect", cluster.node("n4").client).returncode == 0
        fill(cluster)
