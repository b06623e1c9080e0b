"""``kvbus autoscale`` only queries and decommissions members of its own cluster."""

import json
from pathlib import Path

import pytest

from kvbus.autoscale import view
from kvbus.autoscale.view import ClusterMonitor
from kvbus.cli.cluster.autoscale import cluster_monitor
from kvbus.cli.cluster_options import ClusterOptions
from kvbus.client import Unreachable
from kvbus.local.folder import ClusterFolder, planned_node
from tests.fake_node import FakeNode, FakeStore


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(view, "_DEADLINE_MS", 300)


def test_foreign_cluster_on_a_folders_ports_is_rejected(tmp_path: Path) -> None:
    with FakeNode(FakeStore(), cluster="kv") as stranger:
        stranger.join_cluster([stranger.address], 1)
        node = planned_node(tmp_path, 0, int(stranger.address.rpartition(":")[2]))
        Path(node.data_dir).mkdir(parents=True)
        identity = {"cluster": "kv", "name": "n1", "node_id": "1"}
        (Path(node.data_dir) / "node.json").write_text(json.dumps(identity), encoding="utf-8")
        ClusterFolder(tmp_path).write([node])
        with pytest.raises(Unreachable, match="answers there, not n1"):
            cluster_monitor(ClusterOptions(tmp_path)).observe()


def test_foreign_cluster_that_takes_over_an_address_is_rejected() -> None:
    with FakeNode(FakeStore(), cluster="ours") as node:
        node.join_cluster([node.address], 1)
        watch = ClusterMonitor(lambda: [node.address])
        assert watch.observe().cluster == "ours"
    with FakeNode(FakeStore(), address=node.address, cluster="mine") as stranger:
        stranger.join_cluster([stranger.address], 1)
        with pytest.raises(Unreachable, match=r"'mine' answers there, not one of 'ours'"):
            watch.observe()
