"""``python -m benchmarks.replica_set``: the capacity of a large cluster for clients with one request each.

Two cores cannot saturate twelve nodes, and nodes that are not saturated have unrealistically small batches. With
copysets, twelve nodes form four separate replica sets. The benchmark therefore saturates one of those sets and compares
it with a cluster of three nodes. It also measures what the other nine nodes and idle clients cost. It needs Linux.
"""

from __future__ import annotations

import resource
import signal
import sys
from argparse import ArgumentParser
from collections import Counter
from contextlib import ExitStack
from statistics import median
from time import monotonic, sleep

from benchmarks.harness.measurement import BenchmarkError
from benchmarks.harness.processes import CHECKOUT
from benchmarks.harness.report import Spread
from benchmarks.loads.small_clients import SmallClients
from benchmarks.scaling import Cluster, new_cluster
from kvbus import Client, ClientError
from kvbus.client.machine.routing import RoutingTable

_ROUNDS, _SECONDS, _CLIENTS, _KEYS = 7, 1.0, 64, 10_000
_WORKLOADS = (("AP put", "default", "put"), ("CP put", "strong", "put"), ("AP get", "default", "get"))
_IDLE_CLIENTS, _IDLE_SECONDS, _SETTLE_SECONDS = 500, 10.0, 5.0


class ReplicaSetLoad:
    """Small clients that use only the keys of the cluster's largest replica set.

    Attributes:
        share: The share of all keys that the set holds.
    """

    def __init__(self, cluster: Cluster, keyspace: str) -> None:
        self._cluster = cluster
        with Client(cluster.addresses) as client:
            table = RoutingTable.from_reply(client.topology())
        keys = [b"many-%012d" % index for index in range(_KEYS * len(table.groups))]
        groups = [table.group_of(keyspace, key) for key in keys]
        ((largest, count),) = Counter(groups).most_common(1)
        self.share = count / len(keys)
        self._replicas = table.groups[largest]
        own_keys = [key for key, group in zip(keys, groups, strict=True) if group == largest]
        self._clients = SmallClients(self._replicas, own_keys[:_KEYS], keyspace)
        self._clients.fill()

    def measure(self, op: str) -> tuple[float, float]:
        """Return the operations per second, and the mean share of a core that a node outside the set has used."""
        cluster = self._cluster
        before, started_at = cluster.cpu_seconds(), monotonic()
        sample = self._clients.measure(op, _CLIENTS, _SECONDS)
        if sample.errors:
            raise BenchmarkError(sample.last_error)
        usage = zip(cluster.addresses, before, cluster.cpu_seconds(), strict=True)
        others = [after - first for address, first, after in usage if address not in self._replicas]
        return sample.ops_per_second, sum(others) / max(len(others), 1) / (monotonic() - started_at)


def _compare(small: Cluster, large: Cluster) -> None:
    keyspaces = dict.fromkeys(keyspace for _, keyspace, _ in _WORKLOADS)
    loads = {keyspace: (ReplicaSetLoad(small, keyspace), ReplicaSetLoad(large, keyspace)) for keyspace in keyspaces}
    sleep(_SETTLE_SECONDS)
    for name, keyspace, op in _WORKLOADS:
        three, twelve = loads[keyspace]
        rounds = [(three.measure(op)[0], *twelve.measure(op)) for _ in range(_ROUNDS)]
        small_speed, large_speed, others = map(median, zip(*rounds, strict=True))
        ratio = Spread.of([in_large / in_small for in_small, in_large, _ in rounds])
        print(
            f"{name}: 3 nodes {small_speed:,.0f} ops/s, one set of 12 nodes {large_speed:,.0f} ops/s, "
            f"ratio {ratio.median:.2f} ({ratio.least:.2f}–{ratio.greatest:.2f}); the set has {twelve.share:.0%} of the "
            f"keys, and each other node uses {others:.1%} of a core; "
            f"projected capacity {ratio.median / twelve.share:.1f}",
            flush=True,
        )


def _busiest_idle_rate(cluster: Cluster) -> float:
    """Return the highest share of a core that a node uses while no request arrives."""
    sleep(_SETTLE_SECONDS)
    before = cluster.cpu_seconds()
    sleep(_IDLE_SECONDS)
    return max(after - first for first, after in zip(before, cluster.cpu_seconds(), strict=True)) / _IDLE_SECONDS


def _measure_idle_clients(cluster: Cluster) -> None:
    alone = _busiest_idle_rate(cluster)
    with ExitStack() as stack:
        for _ in range(_IDLE_CLIENTS):
            stack.enter_context(Client(cluster.addresses)).get(b"key")
        with_clients = _busiest_idle_rate(cluster)
    print(f"An idle node uses {alone:.1%} of a core, and {with_clients:.1%} with {_IDLE_CLIENTS} idle clients.")


def main() -> None:
    """Run the benchmark and print the results."""
    ArgumentParser(prog="python -m benchmarks.replica_set", description=__doc__).parse_args()
    # Each of the idle clients has a connection to every node.
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = CHECKOUT / ".bench"
    folder.mkdir(exist_ok=True)
    try:
        with new_cluster(folder, 3, copysets=True) as small:
            _measure_idle_clients(small)
            with new_cluster(folder, 12, copysets=True) as large:
                _compare(small, large)
    except (BenchmarkError, ClientError) as error:
        sys.exit(f"the benchmark failed: {error}")


if __name__ == "__main__":
    main()
