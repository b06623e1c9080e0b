"""``kvbus slowlog`` and ``kvbus hotkeys`` on real clusters."""

import json
from contextlib import contextmanager
from random import Random
from threading import Event

import pytest

from kvbus.client import Client
from kvbus.security import new_keys
from tests.live.cluster_commands import run_on
from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.polling import wait_for
from tests.live.threads import in_threads

HOT_KEY = b"hot\x1b[2J\n[red]\xe2\x80\xae"
SHOWN_KEY = r"hot\x1b[2J\n[red]\u202e"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    settings = '[keyspaces.default]\nmode = "ap"\n[keyspaces.bank]\nmode = "cp"\n'
    with local_cluster(tmp_path_factory.mktemp("diagnostics") / "kv", settings=settings) as cluster:
        yield cluster


def kvbus(nodes, *arguments, status=0):
    done = run_on(nodes, *arguments, code=status)
    return json.loads(done.stdout) if "json" in arguments else done.stdout + done.stderr


@contextmanager
def load(nodes, keyspace, call):
    """Use 100,000 keys uniformly, and the hot key in 2% of the operations. A second client is much less busy."""
    done, rng = Event(), Random(1)

    def next_key():
        return HOT_KEY if rng.random() < 0.02 else b"key-%d" % rng.randrange(100_000)

    def work():
        with Client(nodes.addresses, keyspace=keyspace) as busy, Client(nodes.addresses, keyspace=keyspace) as quiet:
            while not done.is_set():
                for _ in range(10):
                    call(busy, next_key)
                quiet.get(next_key())

    with in_threads(done, [work]):
        yield


CALLS = {
    "direct gets": lambda client, key: client.get(key()),
    "batches of gets": lambda client, key: client.get_many([key() for _ in range(200)]),
    "batches of puts": lambda client, key: client.put_many({key(): b"value" for _ in range(50)}),
}


@pytest.mark.parametrize("keyspace", ["default", "bank"])
@pytest.mark.parametrize("call", CALLS)
def test_hotkeys_ranks_first_a_key_with_two_percent_of_the_operations(nodes, keyspace, call):
    with load(nodes, keyspace, CALLS[call]):
        result = kvbus(nodes, "hotkeys", "--seconds", "3", "-o", "json")
    for ranking in ("keys_by_operations", "keys_by_bytes"):
        assert (result[ranking][0]["keyspace"], result[ranking][0]["key"]) == (keyspace, HOT_KEY.decode())
    busy, quiet = result["clients"]
    assert busy["operations"] + quiet["operations"] == result["operations"]
    assert busy["operations"] > 5 * quiet["operations"]
    assert (busy["address"], busy["name"].partition("/")[0]) == ("127.0.0.1", "kvbus-python")


@pytest.mark.parametrize("columns", ["80", "140"])
def test_keys_are_escaped_and_reach_no_log_or_metric(nodes, columns, monkeypatch):
    monkeypatch.setenv("COLUMNS", columns)
    with load(nodes, "default", CALLS["batches of gets"]):
        hot = kvbus(nodes, "hotkeys", "--seconds", "1")
    kvbus(nodes, "fault", "delay", "n1,n2 -> n3", "--ms", "300")
    try:
        with Client(nodes.addresses[0], routing="direct") as client:
            client.put(HOT_KEY, b"v", w=3)
            slow = kvbus(nodes, "slowlog", "--limit", "1")
            client.put(b"\xff", b"v", w=3)
    finally:
        kvbus(nodes, "heal")
    for text in (hot, slow):
        assert SHOWN_KEY in text
        assert text.replace("\n", "").isprintable()
    (entry,) = kvbus(nodes, "slowlog", "--limit", "1", "-o", "json")["requests"]
    assert (entry["node"], entry["op"], entry["key"], entry["outcome"]) == ("n1", "put", {"b64": "/w=="}, "ok")
    assert "n3" in entry["waited_for"]
    assert entry["quorum_ms"] >= 300
    assert not any("[red]" in nodes.log(name) + nodes.http(name, "/metrics")[2] for name in nodes.names)


def test_result_names_a_node_that_does_not_respond(cluster):
    cluster.kill("n2")
    assert "omits the requests to n2: n2 is not running" in kvbus(cluster, "slowlog", status=1)
    result = kvbus(cluster, "hotkeys", "--seconds", "0.1", "-o", "json", status=1)
    assert [each["node"] for each in result["failed"]] == ["n2"]


def test_both_commands_need_the_admin_role(tmp_path):
    with local_cluster(tmp_path, nodes=1, secure=True) as secured:
        keys, node = secured.folder / "keys", secured.node("n1")
        new_keys.add_client(keys, "writer", "write", [])
        wait_for(lambda: '"writer"' in node.log.read_text())
        for command in (["slowlog"], ["hotkeys", "--seconds", "0.1"]):
            refused = run_kvbus("--key", str(keys / "writer.key"), *command, "--connect", node.client)
            assert (refused.returncode, "needs admin" in refused.stderr) == (1, True)
            assert run_kvbus("--key", str(keys / "admin.key"), *command, "--connect", node.client).returncode == 0
