"""Overwrites at a steady rate, for long enough that the compactions must keep up."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import choice, randrange
from time import sleep

from benchmarks.harness.measurement import Sample, Scenario
from benchmarks.harness.processes import Children
from benchmarks.large_values.cluster import BATCH_KEYS, NODES, Cluster, Data, written_bytes
from benchmarks.loads.open_loop import under_load
from benchmarks.systems.etcd import Etcd
from kvbus import AsyncClient
from tests.live.processes import cpu_seconds, memory_bytes

_SAMPLES = 30
_SATURATION_SECONDS, _SATURATING_CLIENTS = 60, 64


@dataclass(frozen=True, slots=True)
class SteadyResult:
    """The puts per second of a steady run, the most that the cluster sustains if that was measured, and the verdict."""

    rate: float
    sustained: float | None
    has_failed: bool


def run_steady(cluster: Cluster, seconds: float, rate: float | None) -> SteadyResult:
    """Print the cost, the latency and the course of a steady load. The default ``rate`` is half of the maximum."""
    data, sustained = cluster.data, None
    cluster.fill()
    if rate is None:
        sustained = _sustained_rate(partial(cluster.measure, "put", _SATURATING_CLIENTS), seconds)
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

    cost = _Cost(cluster.process_ids(), data)
    load = under_load(cluster.local.addresses, put, watch, rate)
    print(f"{Sample.of(load.all_latencies_us(), load.seconds).ops_per_second:,.0f} single puts per second for {load}")
    print(cost.describe(len(load.all_latencies_us())))
    for name, series in (("memory of a node and its worker in MiB", memory_mib), ("depth of level 0", depths)):
        thirds = [max(series[at : at + _SAMPLES // 3]) for at in range(0, _SAMPLES, _SAMPLES // 3)]
        print(f"The highest {name} in each third of the run: {', '.join(map(str, thirds))}")
    for cause, failures in load.failures.items():
        print(f"{failures} calls failed with {cause}")
    return SteadyResult(rate, sustained, has_failed=bool(load.failures))


def run_etcd(children: Children, data: Data, seconds: float, ours: SteadyResult) -> None:
    """Give etcd the loads that kvbus had, with automatic compaction on, or say that it is missing."""
    etcd = Etcd(children, compacts=True)
    if missing := etcd.missing():
        print(f"etcd is skipped: {missing}")
        return
    etcd.start(data.keys, data.value_bytes, BATCH_KEYS)
    if ours.sustained is not None:
        sustained = _sustained_rate(partial(etcd.measure, Scenario("etcd", "put", _SATURATING_CLIENTS)), seconds)
        ratio = f", and kvbus {ours.sustained / sustained:.2f} times as many" if sustained else ""
        print(f"etcd sustains {sustained:,.0f} single puts per second{ratio}.", flush=True)
    cost = _Cost(etcd.process_ids(), data)
    load = etcd.measure_puts_at(ours.rate, seconds)
    print(
        f"etcd serves {load.ops_per_second:,.0f} single puts per second for {seconds:.0f} s, "
        f"p50 {load.p50_us / 1000:.1f} p99 {load.p99_us / 1000:.1f} ms, {load.errors} failed"
    )
    print(cost.describe(load.ops_per_second * seconds + load.errors))


def _sustained_rate(saturate: Callable[[float], Sample], seconds: float) -> float:
    """Return the rate after a backlog has built up. That takes long, because the deeper levels also fall behind."""
    seconds = min(seconds, _SATURATION_SECONDS)
    saturate(seconds)
    return saturate(seconds).ops_per_second


class _Cost:
    """The CPU time and the disk writes of processes from now on."""

    def __init__(self, pids: list[int], data: Data) -> None:
        self._pids, self._value_bytes = pids, data.value_bytes
        self._written_bytes, self._cpu_seconds = written_bytes(pids), cpu_seconds(*pids)

    def describe(self, puts: float) -> str:
        factor = (written_bytes(self._pids) - self._written_bytes) / (puts * self._value_bytes * NODES)
        microseconds = (cpu_seconds(*self._pids) - self._cpu_seconds) / puts * 1e6
        return f"A put costs {microseconds:.0f} µs of CPU time, and a replica writes {factor:.1f} bytes per byte."
