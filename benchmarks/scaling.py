"""``python -m benchmarks.scaling``: project the capacity of 3, 6 and 12 nodes from their CPU time per operation.

The benchmark measures a new cluster of each size, and one cluster that grows through these sizes by single joins. Only
one cluster runs at a time. The CPU time covers all threads and worker processes of the nodes, less what they use when
idle. With one core per node and an even load, the capacity is the number of nodes divided by the CPU time per
operation. The clients batch their requests; :mod:`benchmarks.replica_set` covers clients that do not. The benchmark
needs Linux.

The new clusters have copysets and 8, 16 and 32 Raft groups, as ``kvbus init`` would choose. The growing cluster keeps
its 8 groups. The clients keep 32 operations per node in flight. A second figure uses only the CPU time of the busiest
node, and so accounts for an uneven load.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from collections.abc import Generator, Sequence
from contextlib import AsyncExitStack, closing, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from time import monotonic, sleep
from typing import Annotated, NamedTuple, cast

import typer

from benchmarks.harness.machine import describe_machine, exact_cpu_seconds
from benchmarks.harness.measurement import VALUE_BYTES, BenchmarkError
from benchmarks.harness.processes import CHECKOUT, Children, module, run
from kvbus import AsyncClient, Client, ClientError
from tests.live.local_cluster import LocalCluster

# The number of Raft groups that ``kvbus init`` chooses for each cluster size.
_RAFT_GROUPS = {3: 8, 6: 16, 12: 32}
_SMALLEST, _LARGEST = min(_RAFT_GROUPS), max(_RAFT_GROUPS)
_KEYS, _VALUE = [b"key%08d" % number for number in range(6144)], b"v" * VALUE_BYTES
_COMMAND_SECONDS, _DEADLINE_MS = 300.0, 30_000
_WARMUP_SECONDS = 0.5
_LAST_REPLICA_SECONDS = 0.03


class Load(NamedTuple):
    """A workload with ``per_node`` operations in flight for each node, which ``clients`` clients share.

    ``target`` is the required capacity of the largest new cluster, as a multiple of the smallest one's.
    """

    name: str
    target: float
    keyspace: str = "default"
    is_read: bool = False
    clients: int = 1
    per_node: int = 32


_LOADS = (
    Load("AP get", 3, is_read=True),
    Load("AP put", 3),
    Load("CP put", 2.5, keyspace="strong"),
    Load("AP put, four clients", 2, clients=4),
)


@dataclass(frozen=True, slots=True)
class Result:
    """The CPU time per operation in each round of one workload: that of all nodes, and that of the busiest node."""

    load: str
    is_grown: bool
    nodes: int
    replica_sets: int
    idle_rate: float
    total_us: list[float]
    busiest_us: list[float]


class Cluster(LocalCluster):
    """A running cluster with an AP and a CP keyspace."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, lambda arguments: run(module("kvbus", *arguments), _COMMAND_SECONDS))

    def replica_sets(self) -> int:
        """Return the number of distinct sets of nodes that own a partition."""
        with Client(self.addresses, deadline_ms=_DEADLINE_MS) as client:
            return len(set(map(frozenset, cast("list[list[int]]", client.topology()["owners"]))))

    def cpu_seconds(self) -> list[float]:
        """Return the CPU time that each node has used."""
        usages = [exact_cpu_seconds([node.pid or 0]) for node in self.nodes.values()]
        if None in usages:
            raise BenchmarkError("this system does not report the CPU time of threads; run the benchmark on Linux")
        return [usage for usage in usages if usage is not None]

    def idle_rate(self) -> float:
        """Return the CPU usage of an average node in the quietest of three seconds."""
        rates: list[float] = []
        for _ in range(3):
            before, started_at = self.cpu_seconds(), monotonic()
            sleep(1)
            rates.append((sum(self.cpu_seconds()) - sum(before)) / (monotonic() - started_at) / len(before))
        return min(rates)


@contextmanager
def new_cluster(parent: Path, size: int, *, copysets: bool) -> Generator[Cluster]:
    """Run a cluster, and write every key to both keyspaces."""
    with TemporaryDirectory(dir=parent) as run_folder, Children(Path(run_folder)) as children:
        settings = (
            f"[cluster]\nraft_groups = {_RAFT_GROUPS[size]}\ncopysets = {json.dumps(copysets)}\n"
            '[keyspaces.default]\n[keyspaces.strong]\nmode = "cp"\n'
        )
        cluster = Cluster(children.folder / "cluster")
        children.cleanup.callback(cluster.down)
        cluster.up(size, settings, room=_LARGEST - size)
        for keyspace in ("default", "strong"):
            with Client(cluster.addresses, keyspace=keyspace, deadline_ms=_DEADLINE_MS) as client:
                client.put_many(dict.fromkeys(_KEYS, _VALUE), raise_on_error=True)
        yield cluster


def _clusters(parent: Path, *, copysets: bool) -> Generator[tuple[Cluster, bool]]:
    """Yield each cluster to measure while it runs, and whether it is the one that grows."""
    for size in _RAFT_GROUPS:
        with new_cluster(parent, size, copysets=copysets) as cluster:
            yield cluster, False
    with new_cluster(parent, _SMALLEST, copysets=copysets) as cluster:
        for size in _RAFT_GROUPS:
            while len(cluster.addresses) < size:
                cluster.command("add")
            yield cluster, True


async def _measure_load(
    cluster: Cluster, load: Load, idle_rate: float, rounds: int, seconds: float
) -> list[list[float]]:
    """Return the CPU time per operation of each node in each round in µs, less the idle rate."""
    addresses = cluster.addresses
    in_flight = load.per_node * len(addresses)
    count = load.clients
    async with AsyncExitStack() as stack:
        clients: list[AsyncClient] = []
        for _ in range(count):
            client = AsyncClient(addresses, keyspace=load.keyspace, deadline_ms=_DEADLINE_MS)
            clients.append(await stack.enter_async_context(client))
            # The first request also opens the connections and fetches the topology.
            await client.get(_KEYS[0])

        async def send_for(seconds: float) -> int:
            end, batch = monotonic() + seconds, in_flight // count
            # The clients use separate keys, so that no writes are concurrent.
            work = [_send(client, load, _KEYS[at::count], batch, end) for at, client in enumerate(clients)]
            operations = sum(await asyncio.gather(*work))
            await asyncio.sleep(_LAST_REPLICA_SECONDS)
            return operations

        await send_for(_WARMUP_SECONDS)
        costs: list[list[float]] = []
        for _ in range(rounds):
            before, started_at = cluster.cpu_seconds(), monotonic()
            operations = await send_for(seconds)
            idle = idle_rate * (monotonic() - started_at)
            used = [after - first - idle for first, after in zip(before, cluster.cpu_seconds(), strict=True)]
            costs.append([each / operations * 1e6 for each in used])
    return costs


async def _send(client: AsyncClient, load: Load, keys: Sequence[bytes], batch: int, end: float) -> int:
    """Send one batch after another until the time ``end``, and return the number of operations."""
    rng, operations = Random(), 0
    while not operations or monotonic() < end:
        if load.is_read:
            await client.get_many(rng.sample(keys, batch), raise_on_error=True)
        else:
            await client.put_many(dict.fromkeys(rng.sample(keys, batch), _VALUE), raise_on_error=True)
        operations += batch
    return operations


def capacities(result: Result, results: Sequence[Result]) -> dict[str, float]:
    """Return the projected capacity as a multiple of that of three nodes, in the same series and workload.

    ``capacity`` assumes that all nodes are equally busy. ``capacity_by_busiest`` is reached when the busiest node has
    a full core.
    """
    base = next(
        each for each in results if (each.load, each.is_grown, each.nodes) == (result.load, result.is_grown, _SMALLEST)
    )
    return {
        "capacity": result.nodes / base.nodes * median(base.total_us) / median(result.total_us),
        "capacity_by_busiest": median(base.busiest_us) / median(result.busiest_us),
    }


def _describe(load: Load, results: Sequence[Result]) -> str:
    """Return the line of output for the last of ``results``."""
    result = results[-1]
    ratios, total_us = capacities(result, results), result.total_us
    has_target = result.nodes == _LARGEST and not result.is_grown
    target = f" (target {load.target:g})" if has_target else ""
    return (
        f"  {load.name:27}{median(total_us):5.0f} µs ({min(total_us):.0f}–{max(total_us):.0f}), "
        f"capacity {ratios['capacity']:.2f}{target}, by the busiest node {ratios['capacity_by_busiest']:.2f}, "
        f"idle CPU per node {result.idle_rate:.1%}"
    )


def _measure(folder: Path, loads: Sequence[Load], rounds: int, seconds: float, *, copysets: bool) -> list[Result]:
    results: list[Result] = []
    with closing(_clusters(folder, copysets=copysets)) as clusters:
        for cluster, is_grown in clusters:
            nodes, sets, idle_rate = len(cluster.addresses), cluster.replica_sets(), cluster.idle_rate()
            print(f"{'Growing' if is_grown else 'New'} cluster of {nodes} nodes, replica sets: {sets}", flush=True)
            for load in loads:
                costs = asyncio.run(_measure_load(cluster, load, idle_rate, rounds, seconds))
                results.append(
                    Result(load.name, is_grown, nodes, sets, idle_rate, [*map(sum, costs)], [*map(max, costs)])
                )
                print(_describe(load, results), flush=True)
    return results


def main(
    rounds: Annotated[int, typer.Option(min=1, help="The number of measurements of each workload.")] = 5,
    seconds: Annotated[float, typer.Option(min=0.1, help="Seconds per measurement.")] = 0.6,
    only: Annotated[str, typer.Option(help="Measure only the workloads whose names contain this text.")] = "",
    copysets: Annotated[bool, typer.Option(help="Place the replicas in few replica sets.")] = True,
    json_file: Annotated[Path | None, typer.Option("--json", help="Write all results to this file.")] = None,
    folder: Annotated[
        Path, typer.Option("--dir", help="The directory for temporary data. Use a real disk, or fsync costs nothing.")
    ] = CHECKOUT / ".bench",
) -> None:
    """Print the median CPU time per operation, and the projected capacity as a multiple of that of three nodes."""
    loads = [load for load in _LOADS if only in load.name]
    if not loads:
        names = "; ".join(load.name for load in _LOADS)
        raise typer.BadParameter(f"no workload's name contains {only!r}; the workloads are: {names}")
    if json_file is not None and not json_file.parent.is_dir():
        raise typer.BadParameter(f"the directory {json_file.parent} does not exist; create it first")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder.mkdir(parents=True, exist_ok=True)
    machine = describe_machine(folder)
    try:
        results = _measure(folder.absolute(), loads, rounds, seconds, copysets=copysets)
    except (BenchmarkError, ClientError) as error:
        sys.exit(f"the benchmark failed: {error}")
    if json_file is not None:
        report = {
            "machine": machine,
            "settings": {"rounds": rounds, "seconds": seconds, "copysets": copysets},
            "results": [asdict(result) | capacities(result, results) for result in results],
        }
        json_file.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    typer.run(main)
