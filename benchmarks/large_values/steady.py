"""Overwrites at a steady rate, for long enough that the compactions must keep up."""

from __future__ import annotations

from random import choice, randrange
from time import sleep

from benchmarks.harness.measurement import Sample
from benchmarks.large_values.cluster import NODES, Cluster
from benchmarks.loads.open_loop import under_load
from kvbus import AsyncClient
from tests.live.processes import cpu_seconds, memory_bytes

_SAMPLES = 30
_SATURATION_SECONDS, _SATURATING_CLIENTS = 60, 64


def run_steady(cluster: Cluster, seconds: float, rate: float | None) -> bool:
    """Print the cost, the latency and the course of a steady load. Return whether every call has succeeded.

    By default, the rate is half of the single puts that the cluster sustains after its backlog has built up. That
    takes longer than level 0 needs to fill, because the deeper levels also fall behind.
    """
    data = cluster.data
    cluster.fill()
    if rate is None:
        cluster.measure("put", _SATURATING_CLIENTS, _SATURATION_SECONDS)
        sustained = cluster.measure("put", _SATURATING_CLIENTS, _SATURATION_SECONDS).ops_per_second
        print(f"The cluster sustains {sustained:,.0f} single puts per second.", flush=True)
        rate = sustained / 2
        cluster.settle()
    memory_mib, depths = list[int](), list[int]()

    async def put(client: AsyncClient) -> str:
        await client.put(data.key(randrange(data.keys)), choice(data.values))
        return "put"

    def watch() -> None:
        for _ in range(_SAMPLES):
            sleep(seconds / _SAMPLES)
            memory_mib.append(max(map(memory_bytes, cluster.local.pids)) >> 20)
            depths.append(max(cluster.local.engine_stat(name, "level0_depth") for name in cluster.local.names))

    written_before, cpu_before = cluster.written_bytes(), cpu_seconds(*cluster.process_ids())
    load = under_load(cluster.local.addresses, put, watch, rate)
    puts = len(load.all_latencies_us())
    amplification = (cluster.written_bytes() - written_before) / (puts * data.value_bytes * NODES)
    microseconds = (cpu_seconds(*cluster.process_ids()) - cpu_before) / puts * 1e6
    print(f"{Sample.of(load.all_latencies_us(), load.seconds).ops_per_second:,.0f} single puts per second for {load}")
    print(f"A put costs {microseconds:.0f} µs of CPU time, and a replica writes {amplification:.1f} bytes per byte.")
    for name, series in (("memory of a node and its worker in MiB", memory_mib), ("depth of level 0", depths)):
        thirds = [max(series[at : at + _SAMPLES // 3]) for at in range(0, _SAMPLES, _SAMPLES // 3)]
        print(f"The highest {name} in each third of the run: {', '.join(map(str, thirds))}")
    for cause, failures in load.failures.items():
        print(f"{failures} calls failed with {cause}")
    return not load.failures
