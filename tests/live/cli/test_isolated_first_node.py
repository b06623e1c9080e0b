"""Commands whose first address is that of a node that a network partition has isolated."""

import json
import re
from threading import Barrier
from unittest.mock import patch

import pytest
from typer.testing import CliRunner

from kvbus.cli import quorum_failover
from kvbus.cli.main import app
from kvbus.client import Client
from kvbus.client.machine.node_health import NodeHealth
from tests.live.local_cluster import local_cluster, open_here
from tests.live.polling import wait_for

SETTINGS = '[keyspaces.default]\nmode = "ap"\n[keyspaces.bank]\nmode = "cp"\n[keyspaces.old]\nmode = "ap"\n'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with local_cluster(tmp_path_factory.mktemp("isolated"), settings=SETTINGS) as running:
        first, second, _ = running.addresses
        assert kvbus(running.addresses, "put", "account", "100", "--ks", "bank").exit_code == 0
        assert kvbus(running.addresses, "partition", "n1 | n2,n3").exit_code == 0
        wait_for(lambda: "no_quorum" in kvbus([first], "get", "account", "--ks", "bank").stderr)
        wait_for(lambda: kvbus([second], "scan", "--ks", "bank").exit_code == 0)
        yield running


def kvbus(addresses, *arguments):
    # The other nodes report the first one as unreachable, so a client prefers them until it has replied to a probe. A
    # command that sends its request at that moment would never reach the isolated node.
    with patch.object(NodeHealth, "suspect"):
        return CliRunner().invoke(app, [*arguments, "--connect", ",".join(addresses)])


def test_cp_requests_move_to_the_majority_and_are_applied_once(cluster):
    assert kvbus(cluster.addresses, "get", "account", "--ks", "bank").stdout == "100"
    assert kvbus(cluster.addresses, "scan", "acc", "--ks", "bank").stdout == "account\n"
    assert [kvbus(cluster.addresses, "incr", "visits", "--ks", "bank").stdout for _ in range(2)] == ["1\n", "2\n"]


def test_a_request_does_not_move_to_a_node_that_reaches_no_further_member(cluster):
    def refusals():
        with open_here(f"http://{cluster.node('n1').http}/metrics", timeout=10) as page:
            return float(re.search(r'quorum_failures_total{reason="no_quorum"} (.*)', page.read().decode())[1])

    first, before = cluster.addresses[0], refusals()
    assert "no_quorum" in kvbus([first, first, first], "put", "account", "90", "--ks", "bank").stderr
    assert refusals() == before + 1


def test_a_keyspace_is_added_through_the_majority(cluster):
    assert kvbus(cluster.addresses, "keyspace", "add", "carts").exit_code == 0
    with Client(cluster.addresses[1]) as client:
        assert "carts" in client.hello()["keyspaces"]


def test_a_keyspace_command_repeats_its_checks_on_the_majority(cluster):
    assert kvbus(cluster.addresses[1:], "keyspace", "add", "orders").exit_code == 0
    added = kvbus(cluster.addresses, "keyspace", "add", "orders", "--conflicts", "newest")
    assert "keyspace orders already exists" in added.stderr
    assert kvbus(cluster.addresses[1:], "keyspace", "drop", "old", "--yes").exit_code == 0
    assert "there is no keyspace old" in kvbus(cluster.addresses, "keyspace", "set", "old", "--w", "1").stderr
    assert "unknown_keyspace" in kvbus(cluster.addresses[::-1], "put", "key", "value", "--ks", "old").stderr


def test_only_the_majority_decides_that_a_keyspace_is_unknown(cluster):
    assert kvbus(cluster.addresses[1:], "keyspace", "add", "new", "--typed").exit_code == 0
    for command in ("put key value", "get key", "incr count", "scan", "delete key"):
        assert kvbus(cluster.addresses, *command.split(), "--ks", "new").exit_code == 0, command
    assert "unknown_keyspace" in kvbus(cluster.addresses, "get", "key", "--ks", "typo").stderr


def test_an_ap_request_and_a_command_with_one_address_stay_on_the_isolated_node(cluster):
    assert json.loads(kvbus(cluster.addresses, "put", "cart", "beer", "-o", "json").stdout)["degraded"]
    assert "no_quorum" in kvbus(cluster.addresses, "put", "cart", "beer", "--w", "2").stderr
    assert "no_quorum" in kvbus(cluster.addresses[:1], "put", "account", "90", "--ks", "bank").stderr


def test_a_request_does_not_move_to_another_cluster(cluster, tmp_path):
    with local_cluster(tmp_path, nodes=1, settings=SETTINGS) as other:
        addresses = [cluster.addresses[0], *other.addresses]
        assert "no_quorum" in kvbus(addresses, "put", "account", "90", "--ks", "bank").stderr
        assert kvbus([*addresses, cluster.addresses[1]], "get", "account", "--ks", "bank").stdout == "100"


def test_the_other_addresses_are_probed_together(cluster, monkeypatch):
    together = Barrier(3, timeout=5)
    monkeypatch.setattr(quorum_failover, "_reached_members", lambda *_: frozenset({together.wait()}))
    with quorum_failover.FailoverClient(cluster.addresses[0]) as client:
        client.candidates = cluster.addresses
        assert client.move_on()


@pytest.mark.parametrize("command", ["keyspace drop bank --yes", "leave n3 --lost --force --timeout 5"])
def test_other_changes_of_the_cluster_stay_on_the_isolated_node(cluster, command):
    refused = kvbus(cluster.addresses, *command.split())
    assert refused.exit_code == 4, refused.output
