"""With ``[cluster] existing``, nodes without their volumes wait instead of founding a new cluster."""

import shutil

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


def test_nodes_wait_for_their_volumes_but_are_still_rebuilt_and_joined(tmp_path):
    with local_cluster(tmp_path / "c", nodes=3, room=1, settings=SETTINGS) as cluster:
        fill(cluster)
        cluster.down()
        for name in (names := cluster.names):
            config = cluster.folder / name / "config.toml"
            config.write_text(config.read_text().replace("[cluster]\n", "[cluster]\nexisting = true\n"))
            cluster.data(name).rename(tmp_path / name)
            cluster.data(name).mkdir()
            cluster.launch(name)
        wait_for(lambda: all("not_joined_yet" in cluster.log(name) for name in names), seconds=60)
        for name in names:
            assert "has no data, and with [cluster] existing = true" in cluster.log(name)
            assert not readiness(cluster.node(name).http).get("ready")
            assert [path.name for path in cluster.data(name).iterdir()] == ["LOCK"]
        for name in names:
            cluster.kill(name)
            shutil.rmtree(cluster.data(name))
            (tmp_path / name).rename(cluster.data(name))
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
        config.write_text(first.replace("[cluster]\n", "[cluster]\nexisting = true\n"))
        empty(cluster, "n3")
        start_and_read(cluster, "n3")
        wait_for(lambda: "moving_replicas 0" in cluster.http("n3", "/metrics")[2].replace("0.0", "0"), seconds=60)
        cluster.kill("n3")
        config.write_text(first)
        empty(cluster, "n3")
        start_and_read(cluster, "n3")
