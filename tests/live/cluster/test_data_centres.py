"""Real processes in several data centres: one data centre is isolated, and a node is added."""

from typing import cast

import pytest

from kvbus.errors import ClientError
from kvbus.testing import Cluster

pytestmark = pytest.mark.kvbus(
    nodes={"east": 1, "west": 1, "north": "witness"},
    mode="real",
    delay_ms=80,
    keyspaces={"accounts": "cp"},
)


def test_cluster_with_a_witness_survives_a_data_centre_partition_and_grows(kvbus_cluster: Cluster) -> None:
    east, accounts = kvbus_cluster.client("n1"), kvbus_cluster.client("n1", keyspace="accounts")
    west, cut_off = kvbus_cluster.client("n2"), kvbus_cluster.client("n2", keyspace="accounts")
    accounts.put(b"alice", b"90")
    with kvbus_cluster.partition("west | east,north"):
        kvbus_cluster.sleep(3)
        assert east.put(b"cart", b"beer").degraded
        assert west.put(b"cart", b"crisps").degraded
        accounts.put(b"alice", b"80")
        with pytest.raises(ClientError):
            cut_off.get(b"alice")
    kvbus_cluster.wait_converged()
    assert sorted(east.get(b"cart").values) == [b"beer", b"crisps"]
    assert cut_off.get(b"alice").value == b"80"
    added = kvbus_cluster.add()
    nodes = {node["name"]: node for node in cast("list[dict[str, object]]", east.topology()["nodes"])}
    assert nodes[added]["dc"] == "east"
    assert nodes["n3"]["dc"] == "north"
