"""``kvbus leave --cancel``, ``kvbus replicas`` and ``kvbus keyspace drop`` on a real cluster."""

import json

from kvbus import Client
from tests.live.cluster_commands import kvbus
from tests.live.local_cluster import local_cluster


def test_cancel_a_leave_raise_the_replication_factor_and_drop_a_keyspace(tmp_path):
    settings = '[cluster]\nreplicas = 2\n[keyspaces.default]\n[keyspaces.old]\nmode = "cp"\n'
    with local_cluster(tmp_path / "c", nodes=3, settings=settings) as cluster:
        kvbus(cluster, "put", "kept", "v")
        kvbus(cluster, "put", "dropped", "v", "--ks", "old")
        kvbus(cluster, "keyspace", "set", "default", "--r", "quorum", "--w", "quorum")

        # The decommission cannot finish while one of its targets is down.
        cluster.command("stop", "n2")
        kvbus(cluster, "leave", "n3", "--timeout", "0", code=1)
        assert kvbus(cluster, "leave", "n3", "--cancel", "--timeout", "0").startswith("n3 stays a member")
        cluster.command("start", "n2")

        assert "cannot be lowered" in kvbus(cluster, "replicas", "1", code=1)
        assert json.loads(kvbus(cluster, "replicas", "3", "--timeout", "90", "-o", "json"))["done"]

        kvbus(cluster, "keyspace", "drop", "old", "--yes")
        kvbus(cluster, "keyspace", "add", "old", "--mode", "ap")
        cluster.command("down")
        kvbus(cluster, "cluster", "up")
        with Client(cluster.addresses) as client:
            assert client.get("kept", r=3).value == b"v"
        with Client(cluster.addresses, keyspace="old") as client:
            assert client.get("dropped", r=3).value is None
