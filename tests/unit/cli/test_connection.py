"""Commands quickly detect whether a node is listening, and only talk to the intended node."""

import json
import socket
from pathlib import Path
from threading import Event

import pytest

from kvbus.cli import connection
from kvbus.cli.cluster_options import ClusterOptions
from kvbus.client import Unreachable
from kvbus.local.folder import ClusterFolder, planned_node
from tests.fake_node import FakeNode, FakeStore
from tests.live.ports import free_base_port


def test_listener_is_distinguished_from_a_closed_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        assert (connection.listens(address), connection.is_refused(address)) == (True, False)
    address = f"tcp://127.0.0.1:{free_base_port(1)}"
    assert (connection.listens(address), connection.is_refused(address)) == (False, True)


def test_hanging_dns_lookup_does_not_block(monkeypatch: pytest.MonkeyPatch) -> None:
    answered = Event()

    def look_up(*_: object) -> None:
        answered.wait(60)
        raise socket.gaierror

    monkeypatch.setattr(socket, "create_connection", look_up)
    monkeypatch.setattr(connection, "_LOOK_UP_SECONDS", 0.01)
    assert (connection.listens("tcp://n3:7400"), connection.is_refused("tcp://n3:7400")) == (False, False)
    assert not answered.is_set()
    answered.set()


def test_command_does_not_write_to_a_foreign_cluster_on_its_port(tmp_path: Path) -> None:
    store = FakeStore()
    with FakeNode(store, cluster="mine") as stranger:
        port = int(stranger.address.rpartition(":")[2])
        node = planned_node(tmp_path, 0, port)
        Path(node.data_dir).mkdir(parents=True)
        identity = {"cluster": "ours", "name": "n1", "node_id": "1"}
        (Path(node.data_dir) / "node.json").write_text(json.dumps(identity), encoding="utf-8")
        ClusterFolder(tmp_path).write([node])
        with (
            connection.connected(ClusterOptions(tmp_path), "default") as link,
            pytest.raises(Unreachable, match=r"'mine'.*'ours'"),
        ):
            link.client.put("k", "v", deadline_ms=300)
    assert store.writes == 0


def test_node_without_an_advertised_address_shows_the_one_used() -> None:
    entry = {"name": "n1", "node_id": None, "client": None, "dc": "d", "rack": "r", "weight": 1.0}
    entry |= {"status": "up", "gossip_status": "up", "witnesses": []}
    (view,) = connection.node_views({"nodes": [entry]}, "tcp://db:7400")
    assert view.client == "tcp://db:7400"
