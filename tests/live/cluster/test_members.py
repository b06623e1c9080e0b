"""Adding and decommissioning nodes through the CLI."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from time import sleep

import pytest

from kvbus import Client
from kvbus.identity.handshake import INCARNATION_SECONDS
from tests.live.cluster_commands import kvbus
from tests.live.local_cluster import LocalCluster, local_cluster, run_kvbus
from tests.live.ports import free_base_port

pytestmark = pytest.mark.tier("data")


_PATIENCE = "60"


@pytest.fixture
def grown(tmp_path: Path) -> Iterator[LocalCluster]:
    with local_cluster(tmp_path / "c", room=1, settings="[cluster]\nreplicas = 2\n") as cluster:
        with Client(cluster.addresses) as client:
            client.put_many([(f"k{n}", "v") for n in range(50)], raise_on_error=True)
        result = cluster.command("add", "new", "--timeout", _PATIENCE)
        assert (
            result
            == f"new has joined and holds its share of the data; it serves clients at {cluster.node('new').client}\n"
        )
        yield cluster


def test_decommissioned_node_is_stopped_and_removed_without_data_loss(grown: LocalCluster) -> None:
    assert "replicas would move" in kvbus(grown, "leave", "n1", "--preview")
    assert kvbus(grown, "leave", "n1", "--timeout", "0", code=1).startswith("n1 is leaving; its data is still moving")
    assert "n1 has left and was stopped; you can delete its directory" in kvbus(
        grown, "leave", "n1", "--timeout", _PATIENCE
    )
    assert grown.names == ["n2", "n3", "new"]
    assert kvbus(grown, "leave", "n1") == "n1 has left; stop it permanently and delete its data directory\n"
    with Client(grown.addresses) as client:
        assert {getattr(reply, "value", reply) for reply in client.get_many([f"k{n}" for n in range(50)])} == {b"v"}
    assert [node["name"] for node in json.loads(kvbus(grown, "status", "-o", "json"))["nodes"]] == grown.names
    _, _, metrics = grown.http("n2", "/metrics")
    assert 'member="n1"' not in metrics
    assert list(json.loads(grown.http("n2", "/readyz")[2])["members"]) == grown.names
    assert grown.metric("n2", "kvbus_moving_replicas") == 0


def test_a_grown_cluster_starts_again_with_new_settings_and_keeps_its_ports(grown: LocalCluster) -> None:
    # The node's process keeps running, as it does if the user interrupts the command before rebalancing ends.
    kvbus(grown, "leave", "n2", "--lost", "--connect", grown.addresses[0])
    grown.command("down")
    refused = kvbus(grown, "cluster", "up", "--base-port", str(free_base_port(4)), code=1)
    assert "omit --base-port" in refused
    (grown.folder / "more.toml").write_text("[limits]\nsiblings = 7\n")
    result = kvbus(grown, "cluster", "up", "--config", str(grown.folder / "more.toml"))
    assert "n2 has left the cluster and is not started" in result
    assert "3 nodes are ready" in result
    assert grown.names == ["n1", "n3", "new"]
    with Client(grown.addresses) as client:
        assert {getattr(reply, "value", reply) for reply in client.get_many([f"k{n}" for n in range(50)])} == {b"v"}


@pytest.mark.long
def test_last_initial_member_rejoins_empty_while_removed_nodes_still_run(tmp_path: Path) -> None:
    with local_cluster(tmp_path / "c", nodes=2, room=2, settings="[cluster]\nreplicas = 2\n") as cluster:
        with Client(cluster.addresses) as client:
            client.put("key", "value")
        for name in ("new", "newer"):
            cluster.command("add", name, "--timeout", _PATIENCE)
        kvbus(cluster, "leave", "n2", "--timeout", _PATIENCE, "--connect", cluster.node("new").client)
        cluster.command("stop", "n1")
        # A new data directory's first incarnation comes from the clock.
        sleep(2 * INCARNATION_SECONDS)
        shutil.rmtree(data := cluster.folder / "n1" / "data")
        data.mkdir()
        cluster.command("start", "n1")
        assert "value" in run_kvbus("get", "key", "--connect", cluster.node("n1").client).stdout


def test_a_node_that_cannot_join_leaves_nothing_behind(tmp_path: Path) -> None:
    with local_cluster(tmp_path / "c", nodes=1, room=1) as cluster:
        assert "'bad name' is not a valid" in kvbus(cluster, "cluster", "add", "bad name", code=1)
        assert cluster.names == ["n1"]
        assert not (cluster.folder / "bad name").exists()
        assert "no member would remain" in kvbus(cluster, "leave", "n1", code=1)
