"""``python -m benchmarks.switching``: switch a keyspace from AP to CP and back under writes, on three nodes.

Each direction gets its total time, the pause that the command reports, the longest wait of a write, the failed and the
lost writes, the peak memory, and the size of the tables afterwards. The benchmark exits with status 1 if a write fails
or is lost, if the pause exceeds 2 s, if the command needs more than 128 MiB, or if the old generation's space is not
freed. Compare runs with different ``--keys`` to see whether the pause or the memory of the nodes grows with the data.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import randbytes

from benchmarks.big_data.bounds import Bounds, PeakMemory
from benchmarks.harness import processes
from benchmarks.harness.measurement import VALUE_BYTES, BenchmarkError
from benchmarks.loads.mixed import DataSet
from benchmarks.loads.open_loop import under_load
from kvbus import AsyncClient, ClientError
from kvbus.local.temporary import TemporaryCluster
from tests.live.polling import poll

_MAX_PAUSE_SECONDS, _MAX_COMMAND_MIB = 2.0, 128
_MAX_DISK_RATIO, _DISK_MARGIN_MIB = 1.25, 16
"""The tables may need this much more space after a switch than before it. Two generations would need twice as much."""
_SETTLE_SECONDS, _COMMAND_SECONDS = 30.0, 3600.0


def _command(cluster: TemporaryCluster, *arguments: str) -> list[str]:
    return processes.module("kvbus", *arguments, "--connect", cluster.nodes["n1"].client)


def _table_mib(folder: Path) -> float:
    size = 0
    for path in folder.rglob("table-*"):
        with suppress(FileNotFoundError):
            size += path.stat().st_blocks * 512
    return size / 2**20


def _settled_table_mib(cluster: TemporaryCluster, max_mib: float) -> float:
    """Flush the memtables, and wait until the tables fit into ``max_mib`` or the time is up."""
    processes.run(_command(cluster, "flush", "--wait"), _COMMAND_SECONDS)
    poll(lambda: _table_mib(cluster.folder) <= max_mib, seconds=_SETTLE_SECONDS, pause_seconds=1.0)
    return _table_mib(cluster.folder)


def _measure(cluster: TemporaryCluster, mode: str, keys: int, bounds: Bounds) -> None:
    """Switch to ``mode``, print the measurements, and check the bounds."""
    # A switch would wait for the Merkle trees, which a repair brings up to date.
    processes.run(_command(cluster, "repair"), _COMMAND_SECONDS)
    max_table_mib = _settled_table_mib(cluster, float("inf")) * _MAX_DISK_RATIO + _DISK_MARGIN_MIB
    numbers, written, nodes = count(), dict[bytes, bytes](), cluster.nodes.values()

    async def write(client: AsyncClient) -> str:
        key, value = DataSet.key(next(numbers) * 7919 % keys), randbytes(VALUE_BYTES)
        await client.put(key, value)
        written[key] = value
        return "put"

    command = _command(cluster, "keyspace", "set", "default", "--mode", mode, "--yes", "-o", "json")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        command_memory = PeakMemory(lambda: [process.pid])
        node_memory = PeakMemory(lambda: [node.pid for node in nodes if node.pid])
        load = under_load([node.client for node in nodes], write, process.wait)
        command_mib, node_mib, output = command_memory.stop(), node_memory.stop(), process.communicate()[0]
    if process.returncode:
        raise BenchmarkError(f"the switch to {mode} failed: {output.decode()}")
    report, slowest_seconds = json.loads(output), max(load.all_latencies_us()) / 1e6
    print(f"to {mode.upper()}: {report['keys']:,} keys in {report['seconds']:.1f} s")
    print(f"  the slowest put took {slowest_seconds:.2f} s, and a node with its worker needed {node_mib} MiB")
    with cluster.cluster_client() as reader:
        replies = zip(reader.get_many(list(written), raise_on_error=False), written.values(), strict=True)
    lost = sum(isinstance(reply, ClientError) or reply.values != [value] for reply, value in replies)
    bounds.check("failed writes", load.failures.total(), 0)
    bounds.check("lost writes", lost, 0)
    bounds.check("missing or extra keys", abs(keys - report["keys"]), 0)
    bounds.check("pause, s", report["pause_seconds"], _MAX_PAUSE_SECONDS)
    bounds.check("memory of the command, MiB", command_mib, _MAX_COMMAND_MIB)
    bounds.check("tables, MiB", _settled_table_mib(cluster, max_table_mib), max_table_mib)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.switching", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    keys, bounds = parser.parse_args(arguments).keys, Bounds()
    with TemporaryCluster() as cluster:
        DataSet("default", VALUE_BYTES).load([node.client for node in cluster.nodes.values()], range(keys))
        for mode in ("cp", "ap"):
            _measure(cluster, mode, keys, bounds)
    return 1 if bounds.violations else 0


if __name__ == "__main__":
    sys.exit(main())
