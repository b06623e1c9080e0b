"""A node that the fixture or ``kvbus fault hang`` has blocked is avoided, reported and resumed."""

import pytest

from tests.live.cluster_commands import as_json, kvbus
from tests.live.polling import wait_for


@pytest.mark.parametrize("mode", [pytest.param(each, marks=pytest.mark.kvbus(mode=each)) for each in ("real", "sim")])
def test_idle_clients_avoid_a_node_that_the_fixture_has_blocked(kvbus_cluster, mode):
    clients = [kvbus_cluster.client() for _ in range(12)]
    for _ in range(3):
        for client in clients:
            client.put("key", "before")
        kvbus_cluster.sleep(0.2)
    with kvbus_cluster.hang("n1"):
        kvbus_cluster.sleep(5)
        kvbus_cluster.heal()
        for client in clients:
            client.put("key", "during")
        assert clients[0].topology()["hung"] == ["n1"]
    kvbus_cluster.wait_converged()
    assert kvbus_cluster.client("n1").get("key", r=1).value == b"during"


def test_status_shows_a_hung_node_until_it_is_resumed(cluster):
    def hung():
        return [node["name"] for node in as_json(cluster, "status")["nodes"] if node["hung"]]

    kvbus(cluster, "fault", "hang", "n1")
    try:
        wait_for(lambda: hung() == ["n1"], lambda: "n1 is not reported as hung", seconds=30)
    finally:
        kvbus(cluster, "resume", "n1")
    assert hung() == []
