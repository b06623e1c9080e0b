"""``python -m benchmarks.scaling``: project the capacity of 3, 6 and 12 nodes from their CPU time per operation.

The clusters run side by side and are loaded in turn, so that they share the machine's noise. The CPU time covers all
threads and worker processes of the nodes, less what they use when idle. With one core per node, the projected capacity
is the number of nodes divided by the CPU time per operation. A busy machine stretches the rounds, so more idle time is
subtracted, which favours the large clusters. The benchmark needs Linux.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from time import monotonic, sleep
from typing import Annotated, NamedTuple

import typer

from benchmarks.processes import Children, free_ports, module, run
from kvbus.client import AsyncClient
from kvbus.local.folder import PORTS_PER_NODE

# The number of Raft groups that ``kvbus init`` chooses for each cluster size.
_RAFT_GROUPS = {3: 8, 6: 16, 12: 32}
_KEYS, _VALUE = [b"key%08d" % number for number in range(6000)], b"v" * 100
_COMMAND_SECONDS, _DEADLINE_MS = 120.0, 20_000
_LAST_REPLICA_SECONDS = 0.03


class Load(NamedTuple):
    """A workload. The clients share ``per_node`` operations in flight for each node, and send at least one each."""

    name: str
    keyspace: str = "default"
    is_read: bool = False
    clients: int = 1
    per_node: int = 32
    operations: int = 3840


_LOADS = (
    Load("AP put", operations=7680),
    Load("AP get", is_read=True),
    Load("CP put", keyspace="strong"),
    Load("AP put, 4 clients", clients=4, operations=7680),
    Load("AP put, 48 small clients", clients=48, per_node=0),
)


class Cluster:
    """A running cluster with an AP and a CP keyspace. ``children`` stops it."""

    def __init__(self, children: Children, size: int, *, copysets: bool) -> None:
        folder, settings = children.folder / f"nodes-{size}", children.folder / f"nodes-{size}.toml"
        settings.write_text(
            f"[cluster]\nraft_groups = {_RAFT_GROUPS[size]}\ncopysets = {json.dumps(copysets)}\n"
            '[keyspaces.strong]\nmode = "cp"\n',
            encoding="utf-8",
        )
        children.cleanup.callback(_down, folder)
        up = ("up", "--dir", str(folder), "--nodes", str(size), "--base-port", str(free_ports(size * PORTS_PER_NODE)))
        run(module("kvbus", "cluster", *up, "--config", str(settings)), _COMMAND_SECONDS)
        nodes = json.loads((folder / "cluster.json").read_text(encoding="utf-8"))["nodes"]
        self.size = size
        self._addresses = [str(node["client"]) for node in nodes]
        self._pids = [str(node["pid"]) for node in nodes]
        self._idle_rate = 0.0

    async def fill(self) -> None:
        """Write every key to both keyspaces."""
        for keyspace in ("default", "strong"):
            async with AsyncClient(self._addresses, keyspace=keyspace, deadline_ms=_DEADLINE_MS) as client:
                await client.put_many(dict.fromkeys(_KEYS, _VALUE), raise_on_error=True)

    def measure_idle_rate(self) -> None:
        """Record the CPU usage in the quietest of three seconds."""
        rates: list[float] = []
        for _ in range(3):
            before, begun = self._cpu_seconds(), monotonic()
            sleep(1)
            rates.append((self._cpu_seconds() - before) / (monotonic() - begun))
        self._idle_rate = min(rates)

    async def cost(self, load: Load, rng: Random) -> float:
        """Return the nodes' CPU seconds per operation."""
        batch = max(1, load.per_node * self.size // load.clients)
        count = max(4, load.operations // (batch * load.clients))
        async with AsyncExitStack() as stack:
            work: list[tuple[AsyncClient, list[list[bytes]]]] = []
            for _ in range(load.clients):
                client = AsyncClient(self._addresses, keyspace=load.keyspace, deadline_ms=_DEADLINE_MS)
                await stack.enter_async_context(client)
                # The first request also opens the connections and fetches the topology.
                await client.get(_KEYS[0])
                work.append((client, [rng.sample(_KEYS, batch) for _ in range(count)]))
            await asyncio.sleep(0.5)
            before, begun = self._cpu_seconds(), monotonic()
            await asyncio.gather(*(_send(client, batches, is_read=load.is_read) for client, batches in work))
            await asyncio.sleep(_LAST_REPLICA_SECONDS)
            used = self._cpu_seconds() - before - self._idle_rate * (monotonic() - begun)
        return used / (batch * count * load.clients)

    def _cpu_seconds(self) -> float:
        return sum(map(_process_seconds, self._pids))


async def _send(client: AsyncClient, batches: Sequence[Sequence[bytes]], *, is_read: bool) -> None:
    for keys in batches:
        if is_read:
            await client.get_many(keys, raise_on_error=True)
        else:
            await client.put_many(dict.fromkeys(keys, _VALUE), raise_on_error=True)


def _process_seconds(pid: str) -> float:
    """Return the CPU time of a process's threads and children. Clock ticks would be too coarse for a round."""
    total = 0.0
    for task in Path("/proc", pid, "task").glob("*"):
        # A thread may exit while it is being read.
        with suppress(OSError):
            total += int((task / "schedstat").read_bytes().split()[0]) / 1e9
            total += sum(map(_process_seconds, (task / "children").read_text(encoding="ascii").split()))
    return total


def _down(folder: Path) -> None:
    if (folder / "cluster.json").exists():
        run(module("kvbus", "cluster", "down", "--dir", str(folder)), _COMMAND_SECONDS)


def main(
    rounds: Annotated[int, typer.Option(min=1, help="The number of measurements of each workload.")] = 7,
    copysets: Annotated[bool, typer.Option(help="Place the replicas in few replica sets.")] = True,
) -> None:
    """Print the median CPU time per operation, and the projected capacity as a ratio to three nodes."""
    rng = Random(0)
    with TemporaryDirectory(prefix="kvbus-scaling-") as folder, Children(Path(folder)) as children:
        clusters = [Cluster(children, size, copysets=copysets) for size in _RAFT_GROUPS]
        for cluster in clusters:
            asyncio.run(cluster.fill())
        for cluster in clusters:
            cluster.measure_idle_rate()
        for load in _LOADS:
            costs = [[asyncio.run(cluster.cost(load, rng)) for cluster in clusters] for _ in range(rounds)]
            for at, cluster in enumerate(clusters):
                ratios = [cluster.size / row[at] / (clusters[0].size / row[0]) for row in costs]
                print(
                    f"{load.name:25} {cluster.size:2} nodes: {median(row[at] for row in costs) * 1e6:5.0f} µs per "
                    f"operation, capacity {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
                    flush=True,
                )


if __name__ == "__main__":
    typer.run(main)
