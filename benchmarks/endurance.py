"""``python -m benchmarks.endurance``: check that disk, memory, backlog and latency stay level under a steady load."""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from statistics import quantiles
from time import monotonic, sleep
from typing import Annotated, cast

import typer

from benchmarks.endurance_plot import Report, Sample, draw_or_explain, summary
from benchmarks.harness.machine import CpuTime, describe_machine
from benchmarks.harness.measurement import BenchmarkError
from benchmarks.loads.endurance import KEYSPACES, MODES, Load
from kvbus import AsyncClient, ClientError
from kvbus.local.launch import readiness
from kvbus.local.temporary import TemporaryCluster

_SETTINGS = {
    "KVBUS_REPAIR__TOMBSTONE_GRACE_S": "20",
    # The caches of a small budget fill early, so that their growth is not mistaken for a leak.
    "KVBUS_STORAGE__MEMORY_BUDGET": "64MiB",
}
_SAMPLE_SECONDS = 5.0
_READY_SECONDS = 120.0
_MIB = 1 << 20


def main(
    minutes: Annotated[float, typer.Option(min=0.5, help="The duration of the load.")] = 30,
    rate: Annotated[int, typer.Option(min=1, help="New AP sessions per second. CP gets a fifth as many.")] = 2500,
    result: Annotated[Path, typer.Option("--json", help="The file for the samples.")] = Path("endurance.json"),
    plot: Annotated[Path, typer.Option(help="The file for the plot.")] = Path("endurance.svg"),
) -> None:
    """Run mixed workloads on three nodes, with a rolling restart in the middle. Exit with 1 if an operation fails."""
    for path in (result, plot):
        if path.is_dir() or not os.access(path.parent, os.W_OK):
            raise typer.BadParameter(f"cannot write {path}; choose a file in an existing, writable directory")
    os.environ.update(_SETTINGS)
    # Locks log each retry. The summary counts the calls that fail in the end.
    logging.getLogger("kvbus").setLevel(logging.ERROR)
    report = Report(machine={}, rate=rate, samples=[], restarts=[], failures={})
    try:
        with TemporaryCluster(3, KEYSPACES) as cluster:
            report["machine"] = describe_machine(cluster.folder)
            # Garbage collection pauses in this process would be measured as cluster latency.
            gc.freeze()
            asyncio.run(_run(cluster, minutes * 60, report))
    except* BenchmarkError as errors:
        sys.exit(str(errors.exceptions[0]))
    finally:
        if report["samples"]:
            result.write_text(json.dumps(report), encoding="utf-8")
    print(summary(report))
    print(f"the samples are in {result}; {draw_or_explain(report, plot)}")
    raise typer.Exit(1 if report["failures"] else 0)


async def _run(cluster: TemporaryCluster, seconds: float, report: Report) -> None:
    addresses = [node.client for node in cluster.nodes.values()]
    async with AsyncClient(addresses, keyspace="cp-locks", deadline_ms=5000) as client:
        # The first writes wait for the elections of the new cluster.
        await client.put_many({f"warm-up/{number}": b"" for number in range(100)}, ttl_ms=1000, deadline_ms=30_000)
        load, began = Load(client, addresses, report["rate"]), monotonic()
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(load.run(began + seconds))
            tasks.create_task(_restart_all(cluster, began, seconds / 2, report))
            sample_count = round(seconds / _SAMPLE_SECONDS)
            for number in range(1, sample_count + 1):
                before = CpuTime.read()
                await (
                    running if number == sample_count else asyncio.sleep(began + number * _SAMPLE_SECONDS - monotonic())
                )
                await _sample(cluster, load, monotonic() - began, CpuTime.read().busy_percent_since(before), report)


async def _restart_all(cluster: TemporaryCluster, began: float, after_seconds: float, report: Report) -> None:
    await asyncio.sleep(began + after_seconds - monotonic())
    for name in list(cluster.nodes):
        stopped_at = monotonic() - began
        await asyncio.to_thread(_restart, cluster, name)
        report["restarts"].append((stopped_at, monotonic() - began))


def _restart(cluster: TemporaryCluster, name: str) -> None:
    if not cluster.nodes[name].stop():
        raise BenchmarkError(f"{name} did not stop in time and was killed")
    cluster.launch(name)
    deadline = monotonic() + _READY_SECONDS
    while not (state := readiness(cluster.nodes[name].http)).get("ready"):
        if (message := cluster.exit_message(name)) or monotonic() > deadline:
            raise BenchmarkError(f"{name} did not become ready after its restart: {message or state.get('reasons')}")
        sleep(0.1)


async def _sample(cluster: TemporaryCluster, load: Load, seconds: float, cpu_percent: float, report: Report) -> None:
    interval = load.take_interval()
    report["failures"] = dict(Counter(report["failures"]) + interval.failures)
    stats = await asyncio.to_thread(_stats, cluster)
    nodes = list(cluster.nodes.values())
    sample = Sample(
        seconds=seconds,
        sessions={mode: interval.sessions[mode] for mode in MODES},
        calls=sum(map(len, interval.latencies_ms.values())),
        failed=interval.failures.total(),
        disk_mib={node.name: _disk_bytes(Path(node.data_dir)) / _MIB for node in nodes},
        memory_mib={node.name: size / _MIB for node in nodes if (size := _memory_bytes(node.pid))},
        lag_seconds={
            mode: max((each[f"{mode}_collection_lag_seconds"] for each in stats.values()), default=0) for mode in MODES
        },
        cpu_percent={"machine": cpu_percent},
        p99_ms={
            mode: quantiles(latencies, n=100, method="inclusive")[98]
            for mode, latencies in interval.latencies_ms.items()
            if len(latencies) > 1
        },
    )
    report["samples"].append(sample)
    if len(report["samples"]) % round(60 / _SAMPLE_SECONDS) == 0:
        print(
            f"{seconds / 60:3.0f} min: disk {sum(sample['disk_mib'].values()):.0f} MiB, "
            f"memory {sum(sample['memory_mib'].values()):.0f} MiB, lag {max(sample['lag_seconds'].values())} s, "
            f"{sum(report['failures'].values())} failed",
            flush=True,
        )


def _stats(cluster: TemporaryCluster) -> dict[str, dict[str, int]]:
    """Return the statistics of the nodes that respond. A node that is restarting is left out."""
    stats_by_node: dict[str, dict[str, int]] = {}
    for name, node in list(cluster.nodes.items()):
        if node.is_running():
            with suppress(ClientError), cluster.client(name, keyspace="cp-locks", deadline_ms=1000) as client:
                stats_by_node[name] = cast("dict[str, int]", client.stats())
    return stats_by_node


def _disk_bytes(folder: Path) -> int:
    size = 0
    for file in folder.rglob("*"):
        # A compaction may delete the file at any time.
        with suppress(FileNotFoundError):
            size += file.stat().st_blocks * 512
    return size


def _memory_bytes(pid: int | None) -> int:
    """Return the resident memory of a process and its descendants, such as a node's storage worker."""
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
        lists = [each.read_text(encoding="ascii") for each in Path(f"/proc/{pid}/task").glob("*/children")]
    except OSError:
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE") + sum(_memory_bytes(int(child)) for child in " ".join(lists).split())


if __name__ == "__main__":
    typer.run(main)
