"""The rates of both modes and of etcd with the same keys and value size, in interleaved rounds."""

from collections import defaultdict
from statistics import median
from time import sleep

from benchmarks.harness.measurement import BenchmarkError, Op, Sample, Scenario
from benchmarks.harness.processes import Children
from benchmarks.large_values.cluster import BATCH_KEYS, Cluster, Data
from benchmarks.systems.etcd import Etcd
from tests.live.processes import cpu_seconds

_CASES: tuple[tuple[Op, int], ...] = (
    ("put", 1), ("get", 1), ("put", 64), ("get", 64), ("put_many", 12), ("get_many", 12),
)  # fmt: skip


def compare(children: Children, data: Data, engine: str, budget_mib: int, rounds: int, seconds: float) -> None:
    """Print a row for each case. The work that follows a round of puts ends before the next round starts."""
    if missing := (etcd := Etcd(children)).missing():
        raise BenchmarkError(missing)
    clusters = {mode.upper(): Cluster(children, data, mode, engine, budget_mib) for mode in ("ap", "cp")}
    for name, cluster in clusters.items():
        before = cpu_seconds(*cluster.process_ids())
        cluster.fill()
        microseconds = (cpu_seconds(*cluster.process_ids()) - before) / data.keys * 1e6
        print(f"The first fill costs {microseconds:.0f} µs of CPU time per key in {name}, with its compactions.")
    etcd.start(data.keys, data.value_bytes, BATCH_KEYS)
    samples = defaultdict[tuple[Op, int, str], list[Sample]](list)
    for _ in range(rounds):
        for op, clients in _CASES:
            for name, cluster in clusters.items():
                samples[op, clients, name].append(cluster.measure(op, clients, seconds))
                cluster.settle()
            samples[op, clients, "etcd"].append(etcd.measure(Scenario("etcd", op, clients), seconds))
            sleep(1)
    for op, clients in _CASES:
        theirs = [each.ops_per_second for each in samples[op, clients, "etcd"]]
        cells = [f"{op:8} x{clients:<2}  etcd {median(theirs):6,.0f}/s"]
        for name in clusters:
            ours = samples[op, clients, name]
            ratios = [each.ops_per_second / other for each, other in zip(ours, theirs, strict=True)]
            cells.append(
                f"{name} {median(each.ops_per_second for each in ours):6,.0f}/s ({min(ratios):.2f}–{max(ratios):.2f}),"
                f" {sum(each.errors for each in ours)} refused"
            )
        print("   ".join(cells), flush=True)
