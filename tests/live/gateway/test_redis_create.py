"""``kvbus gateway --create`` against a secured cluster, and the memory that large values need."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.processes import GATEWAY_MIB, NODE_MIB, peak_mib
from tests.live.redis_gateway import redis_gateway

LONGEST_DEADLINE = ("--redis-deadline-ms", "60000")
"""These tests check memory and not speed, and one of them deletes 500 MB with a single command."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("create")
    for arguments in ([], ["shop", "--role", "write"]):
        assert run_kvbus("keygen", *arguments, "--keys", str(folder / "keys")).returncode == 0
    with local_cluster(folder, secure=True) as cluster:
        yield cluster


def creating_gateway(nodes, keyspace):
    key = str(nodes.folder / "keys/admin.key")
    return redis_gateway(nodes.addresses, "--db", f"0={keyspace}", "--create", *LONGEST_DEADLINE, key=key)


def test_two_gateways_that_start_at_once_share_the_new_keyspace(nodes):
    def increment(_):
        with creating_gateway(nodes, "shared") as gateway, gateway.client() as client:
            return client.incr("n")

    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(increment, range(2))) == [1, 2]


def test_credentials_that_cannot_create_a_keyspace_stop_the_start(nodes):
    options = ("--redis", "127.0.0.1:0", "--db", "0=other", "--create", "--connect", nodes.addresses[0])
    done = run_kvbus("--key", str(nodes.folder / "keys/shop.key"), "gateway", *options)
    assert done.returncode == 1
    assert "--create needs credentials with the role admin" in done.stderr


@pytest.mark.slow
def test_large_values_and_a_large_hash_stay_within_the_memory_bounds(nodes):
    page, keys = os.urandom(500_000), [f"page {number}" for number in range(1000)]
    fields = {b"field %d" % number: b"%d" % number for number in range(10_000)}
    with creating_gateway(nodes, "pages") as gateway, gateway.client(socket_timeout=120) as client:
        for key in keys:
            client.set(key, page)
        reads = client.pipeline(transaction=False)
        for key in keys:
            reads.get(key)
        assert sum(reply == page for reply in reads.execute()) == len(keys)
        assert client.hset("index", mapping=fields) == len(fields)
        assert client.hgetall("index") == fields
        assert client.delete(*keys) == len(keys)
        nodes_mib, gateway_mib = [*map(peak_mib, nodes.pids)], peak_mib(gateway.process.pid)
    print(f"\nnodes: {nodes_mib} MiB; gateway: {gateway_mib} MiB")
    assert max(nodes_mib) < NODE_MIB
    assert gateway_mib < GATEWAY_MIB
