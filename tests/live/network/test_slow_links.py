"""Large values over slow links, between a client and a node, between nodes and between data centres."""

import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from ctypes import CDLL
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from time import monotonic, sleep

import pytest

from kvbus.config.data_centres import Sites
from kvbus.errors import RequestTimeout
from kvbus.identity.handshake import INCARNATION_SECONDS
from kvbus.local.launch import readiness
from kvbus.local.temporary import TemporaryCluster
from tests.live import polling
from tests.live.private_mounts import need_tools

CLONE_NEWNET = 0x40000000
MIB = 1 << 20
VALUES = {b"large-%d" % number: Random(number).randbytes(MIB) for number in range(4)}
wait_for = partial(polling.wait_for, seconds=150, pause_seconds=0.5)


@pytest.fixture
def throttle():
    """Move the test into a new network namespace. Return a function that limits an address to 4 Mbit/s each way."""
    need_tools("ip", "tc")
    libc, classes = CDLL(None), count(1)

    def run(command):
        subprocess.run(command.split(), check=True)

    def limit(address):
        for direction in ("sport", "dport"):
            name, port = f"1:{next(classes)}", address.rpartition(":")[2]
            run(f"tc class add dev lo parent 1: classid {name} htb rate 4mbit")
            run(f"tc qdisc add dev lo parent {name} pfifo limit 50")
            run(f"tc filter add dev lo parent 1: protocol ip u32 match ip {direction} {port} 0xffff flowid {name}")

    with Path("/proc/thread-self/ns/net").open("rb") as original:
        if libc.unshare(CLONE_NEWNET):
            pytest.skip("cannot create a network namespace (in a container: --privileged)")
        try:
            run("ip link set lo up mtu 1500 gso_max_segs 1")
            run("tc qdisc add dev lo root handle 1: htb")
            yield limit
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


def digests(cluster, name):
    with cluster.client(name) as client:
        return client.admin("digests")["digests"]


@pytest.mark.parametrize("secure", [False, True])
def test_client_transfers_large_messages_and_still_notices_a_hung_node(throttle, secure):
    with TemporaryCluster(1, {"default": {"value_bytes": MIB}}, secure=secure) as cluster:
        throttle(cluster.nodes["n1"].client)
        with cluster.client("n1", deadline_ms=60_000) as client:
            client.put_many(VALUES, raise_on_error=True)
            assert [reply.value for reply in client.get_many(VALUES, raise_on_error=True)] == list(VALUES.values())
            cluster.nodes["n1"].pause()
            paused_at = monotonic()
            with pytest.raises(RequestTimeout):
                client.put(b"small", b"value")
            assert monotonic() - paused_at < 3


@pytest.mark.timeout(400)
@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("sites", [None, pytest.param(Sites.of({"east": 2, "west": 1}), marks=pytest.mark.long)])
def test_nodes_replicate_rebuild_and_rebalance_large_values(throttle, mode, sites):
    with TemporaryCluster(3, {"default": {"mode": mode, "value_bytes": MIB}}, sites=sites) as cluster:
        started_at = monotonic()
        for node in cluster.nodes.values():
            throttle(node.peer)
        wait_for(lambda: all(readiness(node.http).get("ready") for node in cluster.nodes.values()))
        with cluster.client("n1", deadline_ms=60_000) as client:
            client.put_many(VALUES, raise_on_error=True)
            assert client.degraded_writes == 0
        wait_for(lambda: digests(cluster, "n1") == digests(cluster, "n2") == digests(cluster, "n3"))
        assert not any("disconnected" in node.log.read_text() for node in cluster.nodes.values())

        sleep(max(0, started_at + INCARNATION_SECONDS - monotonic()))
        emptied = cluster.nodes["n3"]
        emptied.kill()
        shutil.rmtree(emptied.data_dir)
        Path(emptied.data_dir).mkdir()
        cluster.launch("n3")
        wait_for(lambda: readiness(emptied.http).get("ready"))
        wait_for(lambda: digests(cluster, "n3") == digests(cluster, "n1"))

        with ThreadPoolExecutor(1) as pool:
            added = pool.submit(cluster.add)
            wait_for(lambda: "n4" in cluster.nodes or added.done(), pause_seconds=0.01)
            throttle(cluster.nodes["n4"].peer)
            with cluster.client(added.result(), deadline_ms=60_000) as client:
                wait_for(lambda: not client.stats()["moving_replicas"])
                assert [client.get(key).value for key in VALUES] == list(VALUES.values())
