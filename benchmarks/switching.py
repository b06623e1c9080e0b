"""``python -m benchmarks.switching``: switch a keyspace from AP to CP and back under writes, on three nodes.

Each direction gets its total time, the pause that the command reports, the longest wait of a write, the failed and the
lost writes, the peak memory, and the disk space before and after. The benchmark exits with status 1 if a write fails or
is lost, if the pause exceeds 2 s, if the command needs more than 128 MiB, or if the old generation's space is not
freed. Compare runs with different ``--keys`` to see whether the pause or the memory of the nodes grows with the data.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from time import monotonic, sleep

from benchmarks.backup import Cluster, key_of, write_records
from benchmarks.harness.processes import free_ports
from kvbus import AsyncClient
from kvbus.errors import ClientError

_NODES, _PORTS_PER_NODE = 3, 10
_WRITES_PER_SECOND, _VALUE_BYTES = 200, 100
_MAX_PAUSE_SECONDS, _MAX_COMMAND_MIB = 2.0, 128
_MAX_DISK_RATIO, _DISK_MARGIN_MIB = 1.25, 16
"""The tables may need this much more space after a switch than before it. Two generations would need twice as much."""
_SAMPLE_SECONDS, _SETTLE_SECONDS = 0.1, 30.0


@dataclass(slots=True)
class Run:
    """The measurements of one switch. ``written`` has the acknowledged value of each key that was written."""

    report: dict[str, float] = field(default_factory=dict[str, float])
    written: dict[str, bytes] = field(default_factory=dict[str, bytes])
    failed: int = 0
    lost: int = 0
    longest_wait_seconds: float = 0.0
    node_mib: float = 0.0
    command_mib: float = 0.0


def _status_mib(pid: int | str, name: str) -> float:
    """Return a size from a process's status, or 0 if the process has exited."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines()
    except OSError:
        return 0.0
    return next((int(line.split()[1]) / 1024 for line in lines if line.startswith(f"{name}:")), 0.0)


def _node_mib(cluster: Cluster) -> float:
    return max(_status_mib(pid, "RssAnon") for pid in cluster.nodes("pid"))


def _disk_mib(folder: Path) -> tuple[float, float]:
    """Return the size of the tables and of all files of the nodes."""
    sizes: dict[Path, int] = {}
    for path in folder.rglob("*"):
        try:
            sizes[path] = path.stat().st_blocks * 512
        except FileNotFoundError:
            continue
    return sum(size for path, size in sizes.items() if path.name.startswith("table-")) / 2**20, sum(
        sizes.values()
    ) / 2**20


async def _write(client: AsyncClient, key: str, value: bytes, run: Run) -> None:
    started_at = monotonic()
    try:
        await client.put(key, value)
        run.written[key] = value
    except ClientError as error:
        print(f"a put failed: {error}", file=sys.stderr)
        run.failed += 1
    run.longest_wait_seconds = max(run.longest_wait_seconds, monotonic() - started_at)


async def _switch_under_load(cluster: Cluster, folder: Path, mode: str, keys: int) -> Run:
    run, rng, writes = Run(), Random(mode), set[asyncio.Task[None]]()
    command = [sys.executable, "-m", "kvbus", "keyspace", "set", "default", "--mode", mode, "--yes", "-o", "json"]
    async with AsyncClient(cluster.nodes("client")) as client:
        await client.get(key_of(0))
        process = await asyncio.create_subprocess_exec(
            *command, "--dir", str(folder), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        output, started_at, sampled_at, count = asyncio.create_task(process.communicate()), monotonic(), 0.0, 0
        while not output.done():
            # The writes follow a fixed schedule, so that they keep arriving during the pause.
            while count < (monotonic() - started_at) * _WRITES_PER_SECOND:
                count += 1
                writes.add(
                    task := asyncio.create_task(
                        _write(
                            client, key_of(count * 7919 % keys), rng.randbytes(_VALUE_BYTES // 2).hex().encode(), run
                        )
                    )
                )
                task.add_done_callback(writes.discard)
            if monotonic() > sampled_at + _SAMPLE_SECONDS:
                sampled_at, run.node_mib = monotonic(), max(run.node_mib, _node_mib(cluster))
                run.command_mib = max(run.command_mib, _status_mib(process.pid, "VmHWM"))
            await asyncio.sleep(1 / _WRITES_PER_SECOND)
        await asyncio.gather(*writes)
        if process.returncode:
            raise RuntimeError(f"the switch to {mode} failed: {output.result()[0].decode()}")
        run.report = json.loads(output.result()[0])
        replies = await client.get_many(list(run.written))
        run.lost = sum(
            isinstance(reply, ClientError) or reply.values != [value]
            for reply, value in zip(replies, run.written.values(), strict=True)
        )
    return run


def _settled_disk_mib(cluster: Cluster, folder: Path, max_table_mib: float) -> tuple[float, float]:
    """Flush the memtables, and wait until the tables fit into ``max_table_mib`` or the time is up."""
    cluster.run("flush", "--wait")
    deadline = monotonic() + _SETTLE_SECONDS
    while (sizes := _disk_mib(folder))[0] > max_table_mib and monotonic() < deadline:
        sleep(1.0)
    return sizes


def _measure(cluster: Cluster, folder: Path, mode: str, keys: int) -> bool:
    """Switch to ``mode``, print the measurements, and return whether they are within the bounds."""
    cluster.settle()
    before, idle_mib = _settled_disk_mib(cluster, folder, float("inf")), _node_mib(cluster)
    run = asyncio.run(_switch_under_load(cluster, folder, mode, keys))
    max_table_mib = before[0] * _MAX_DISK_RATIO + _DISK_MARGIN_MIB
    after, pause_seconds = _settled_disk_mib(cluster, folder, max_table_mib), run.report["pause_seconds"]
    print(f"to {mode.upper()}: {run.report['keys']:,} keys in {run.report['seconds']:.1f} s")
    print(f"  pause:  {pause_seconds:.2f} s (bound: 2 s); the slowest put took {run.longest_wait_seconds:.2f} s")
    print(f"  writes: {run.failed} failed and {run.lost} of {len(run.written):,} keys lost their write")
    print(
        f"  memory: node {idle_mib:.0f} MiB before, {run.node_mib:.0f} MiB at peak; command {run.command_mib:.0f} MiB"
    )
    print(f"  disk:   tables {before[0]:.0f} MiB before, {after[0]:.0f} MiB after (bound: {max_table_mib:.0f} MiB)")
    print(f"          all files {before[1]:.0f} MiB before, {after[1]:.0f} MiB after")
    is_complete = not run.failed and not run.lost and run.report["keys"] == keys
    is_small = run.command_mib <= _MAX_COMMAND_MIB and after[0] <= max_table_mib
    return is_complete and is_small and pause_seconds <= _MAX_PAUSE_SECONDS


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.switching", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--base-port", type=int)
    options = parser.parse_args(arguments)
    with TemporaryDirectory(prefix="kvbus-switching-") as name:
        records, folder = Path(name) / "records.jsonl", Path(name) / "cluster"
        write_records(records, options.keys)
        cluster, port = Cluster(sys.executable, folder), options.base_port or free_ports(_NODES * _PORTS_PER_NODE)
        try:
            cluster.run("cluster", "up", "--nodes", str(_NODES), "--base-port", str(port))
            cluster.run("load", str(records))
            results = [_measure(cluster, folder, mode, options.keys) for mode in ("cp", "ap")]
        finally:
            cluster.run("cluster", "down")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
