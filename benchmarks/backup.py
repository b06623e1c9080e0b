"""``python -m benchmarks.backup``: compare backup with dump, and restore with load, on clusters of three nodes.

Each command gets its elapsed time, the CPU time of the command and the nodes together, and the command's peak memory.
A second backup runs while one client sends gets, to compare their p99 with that of an idle cluster. ``--baseline``
names the Python interpreter of another version of kvbus, whose nodes and commands then run the dump and the load.
The benchmark exits with status 1 if a bound is violated.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from statistics import quantiles
from tempfile import TemporaryDirectory
from time import monotonic, perf_counter, sleep
from typing import NamedTuple

from benchmarks.harness.processes import free_ports
from kvbus import Client

_NODES, _PORTS_PER_NODE = 3, 10
_VALUE_BYTES = 100
_IDLE_SECONDS, _SETTLE_SECONDS, _GET_PAUSE_SECONDS = 5.0, 5.0, 0.001


class Cost(NamedTuple):
    """The resources that one command used."""

    seconds: float
    cpu_seconds: float
    peak_mib: float


class Cluster:
    """A local cluster that the interpreter ``python`` runs."""

    def __init__(self, python: str, folder: Path) -> None:
        self._python, self._folder = python, folder

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start a command. The option ``-P`` keeps the current checkout out of the baseline's module path."""
        command = [self._python, "-P", "-m", "kvbus", *arguments, "--dir", str(self._folder)]
        return subprocess.Popen(command, stdout=subprocess.DEVNULL)

    def run(self, *arguments: str) -> None:
        """Run a command."""
        if self.start(*arguments).wait():
            raise RuntimeError(f"kvbus {' '.join(arguments)} failed")

    def settle(self) -> None:
        """Wait until the nodes have updated their Merkle trees after a load. A backup would wait for that work."""
        self.run("repair")
        sleep(_SETTLE_SECONDS)

    def measure(self, *arguments: str) -> Cost:
        """Run a command, and return its cost."""
        started_at, nodes_before = monotonic(), self._node_cpu_seconds()
        process = self.start(*arguments)
        _, process.returncode, usage = os.wait4(process.pid, 0)
        if process.returncode:
            raise RuntimeError(f"kvbus {' '.join(arguments)} failed")
        cpu_seconds = usage.ru_utime + usage.ru_stime + self._node_cpu_seconds() - nodes_before
        return Cost(monotonic() - started_at, cpu_seconds, usage.ru_maxrss / 1024)

    def nodes(self, field: str) -> list[str]:
        """Return a field of ``cluster.json`` for each node."""
        return [str(node[field]) for node in json.loads((self._folder / "cluster.json").read_bytes())["nodes"]]

    def _node_cpu_seconds(self) -> float:
        stats = [Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split() for pid in self.nodes("pid")]
        return sum(int(each[11]) + int(each[12]) for each in stats) / os.sysconf("SC_CLK_TCK")


@contextmanager
def _cluster(python: str, folder: Path, options: argparse.Namespace) -> Generator[Cluster]:
    cluster, port = Cluster(python, folder), options.base_port or free_ports(_NODES * _PORTS_PER_NODE)
    try:
        cluster.run("cluster", "up", "--nodes", str(_NODES), "--mode", options.mode, "--base-port", str(port))
        yield cluster
    finally:
        cluster.run("cluster", "down")


def key_of(number: int) -> str:
    """Return the key of the record with this number."""
    return f"user:{number:09}"


def write_records(path: Path, keys: int) -> None:
    """Write a file for ``kvbus load``."""
    rng = Random(1)
    with path.open("w", encoding="utf-8") as file:
        for number in range(keys):
            print(json.dumps({"key": key_of(number), "value": rng.randbytes(_VALUE_BYTES // 2).hex()}), file=file)


def _p99_ms(client: Client, keys: int, is_running: Callable[[], bool]) -> float:
    rng, latencies = Random(2), list[float]()
    while is_running():
        key, started_at = key_of(rng.randrange(keys)), perf_counter()
        client.get(key)
        latencies.append(perf_counter() - started_at)
        sleep(_GET_PAUSE_SECONDS)
    return quantiles(latencies, n=100)[-1] * 1000


def _get_latencies(cluster: Cluster, keys: int, location: Path) -> tuple[float, float]:
    """Return the p99 of gets in milliseconds, without and with a backup."""
    with Client(cluster.nodes("client")) as client:
        client.get(key_of(0))
        end = monotonic() + _IDLE_SECONDS
        idle = _p99_ms(client, keys, lambda: monotonic() < end)
        backup = cluster.start("backup", str(location))
        during = _p99_ms(client, keys, lambda: backup.poll() is None)
    if backup.returncode:
        raise RuntimeError("kvbus backup failed")
    return idle, during


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backup", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--mode", choices=("ap", "cp"), default="ap")
    parser.add_argument("--baseline", default=sys.executable, metavar="PYTHON")
    parser.add_argument("--base-port", type=int)
    options = parser.parse_args(arguments)
    costs: dict[str, Cost] = {}
    with TemporaryDirectory(prefix="kvbus-backup-") as name:
        folder = Path(name)
        records, location = folder / "records.jsonl", folder / "backups"
        write_records(records, options.keys)
        with _cluster(options.baseline, folder / "baseline", options) as cluster:
            costs["load"] = cluster.measure("load", str(records))
            cluster.settle()
            costs["dump"] = cluster.measure("dump", "--output", str(folder / "dump.jsonl"))
        with _cluster(sys.executable, folder / "source", options) as cluster:
            cluster.run("load", str(records))
            cluster.settle()
            costs["backup"] = cluster.measure("backup", str(location))
            idle_ms, during_ms = _get_latencies(cluster, options.keys, folder / "second")
        with _cluster(sys.executable, folder / "target", options) as cluster:
            costs["restore"] = cluster.measure("restore", str(location))
    for command, cost in costs.items():
        print(f"{command:8} {cost.seconds:7.1f} s  {cost.cpu_seconds:7.1f} s of CPU  {cost.peak_mib:5.0f} MiB at peak")
    print(f"p99 of gets: {idle_ms:.2f} ms idle, {during_ms:.2f} ms during a backup (bound: twice as long)")
    is_within = during_ms <= 2 * idle_ms
    for new, old, bound in (("backup", "dump", 1 / 3), ("restore", "load", 1 / 2)):
        share, cpu_share = costs[new].seconds / costs[old].seconds, costs[new].cpu_seconds / costs[old].cpu_seconds
        print(f"{new} takes {share:.2f} of the time of {old} (bound: {bound:.2f}) and {cpu_share:.2f} of its CPU time")
        is_within = is_within and share <= bound
    return 0 if is_within else 1


if __name__ == "__main__":
    sys.exit(main())
