"""``python -m benchmarks.growth``: measure latency while a fourth node joins, or the time to rebuild a node."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from statistics import quantiles
from time import sleep
from typing import Annotated

import typer

from benchmarks.steady_load import under_load, wait_for, wait_until_quiet, write_all
from kvbus.local.launch import readiness
from kvbus.local.temporary import TemporaryCluster


def main(
    mode: Annotated[str, typer.Option(help="The keyspace mode: ap or cp.")] = "ap",
    keys: Annotated[int, typer.Option(min=1, help="The number of keys to load.")] = 1_000_000,
    refill: Annotated[bool, typer.Option("--refill", help="Empty and rebuild a node instead of adding one.")] = False,
    seconds: Annotated[int, typer.Option(min=5, help="How long to measure before and after the join.")] = 60,
) -> None:
    """Measure client latency during rebalancing, or the time to rebuild an emptied node."""
    with TemporaryCluster(3, {"default": {"mode": mode}}) as cluster:
        with cluster.cluster_client(deadline_ms=60_000) as client:
            write_all(client, keys)
        wait_until_quiet(cluster)
        if refill:
            print(f"an emptied node rebuilt {keys:,} keys in {_refill(cluster):.0f} s")
        else:
            _join(cluster, keys, seconds)
        print("peak memory of each node, MiB:", *(_peak_mib(node.pid) for node in cluster.nodes.values()))


def _join(cluster: TemporaryCluster, keys: int, seconds: int) -> None:
    measure = partial(under_load, [node.client for node in cluster.nodes.values()], keys)
    print("before:", before := measure(partial(sleep, seconds)), flush=True)
    with cluster.client(cluster.add()) as client:
        join = measure(partial(wait_for, "rebalancing", lambda: not client.stats()["moving_replicas"]))
    print("join:  ", join, flush=True)
    print("after: ", measure(partial(sleep, seconds)), flush=True)
    ratio = quantiles(join.gets, n=100)[98] / quantiles(before.gets, n=100)[98]
    print(f"the join of {keys:,} keys took {join.seconds:.0f} s, with {ratio:.2f} times the earlier p99 of gets")


def _refill(cluster: TemporaryCluster) -> float:
    node = cluster.nodes["n3"]
    node.kill()
    shutil.rmtree(node.data_dir)
    Path(node.data_dir).mkdir()
    cluster.launch(node.name)
    return wait_for("the rebuild", lambda: readiness(node.http).get("ready") is True)


def _peak_mib(pid: int | None) -> int:
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    return int(status.partition("VmHWM:")[2].split()[0]) >> 10


if __name__ == "__main__":
    typer.run(main)
