"""``python -m benchmarks.growth``: measure latency while a fourth node joins, or the time to rebuild a node."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from time import sleep
from typing import Annotated

import typer

from benchmarks.steady_load import under_load, wait_for, wait_until_quiet, write_all
from kvbus.local.launch import readiness
from kvbus.local.temporary import TemporaryCluster

_USUAL_SECONDS = 60


def main(
    mode: Annotated[str, typer.Option(help="The keyspace mode: ap or cp.")] = "ap",
    keys: Annotated[int, typer.Option(min=1, help="The number of keys to load.")] = 1_000_000,
    refill: Annotated[bool, typer.Option("--refill", help="Empty and rebuild a node instead of adding one.")] = False,
) -> None:
    """Measure client latency during rebalancing, or the time to rebuild an emptied node."""
    with TemporaryCluster(3, {"default": {"mode": mode}}) as cluster:
        with cluster.cluster_client(deadline_ms=60_000) as client:
            write_all(client, keys)
        wait_until_quiet(cluster)
        if refill:
            print(f"an emptied node rebuilt {keys:,} keys in {_refill(cluster):.0f} s")
        else:
            _join(cluster, keys)
        print("peak memory of each node, MiB:", *(_peak_mib(node.pid) for node in cluster.nodes.values()))


def _join(cluster: TemporaryCluster, keys: int) -> None:
    measure = partial(under_load, [node.client for node in cluster.nodes.values()], keys)
    print("before:", measure(partial(sleep, _USUAL_SECONDS)), flush=True)
    with cluster.client(cluster.add()) as client:
        print("join:  ", measure(partial(wait_for, "rebalancing", lambda: not client.stats()["moving_replicas"])))
    print("after: ", measure(partial(sleep, _USUAL_SECONDS)), flush=True)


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
