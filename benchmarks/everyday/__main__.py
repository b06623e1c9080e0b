"""``python -m benchmarks.everyday``: time listings, counts, batches and other everyday calls on three nodes.

Each call is made by one caller, through the blocking client, asyncio, the command line or a gateway. A figure is the
median of the rounds. The CPU time is that of the caller, the gateway and the nodes together. With ``--baseline``,
another installation of kvbus gets its own cluster, and the two take turns. The last two columns are then the lowest and
the highest speed-up of a round. With ``--mongodb``, the baseline is a replica set of MongoDB, which has only the
blocking client's cases and ignores ``--ttl-ms``. Neither store encrypts its traffic, and both fsync a write on two
members.

Each comparison of reads has equal guarantees. Beside a CP keyspace, MongoDB uses the read concern ``linearizable``. The
cases whose name begins with "stale" compare ``stale=True`` with the read concern ``majority``, with which the primary
asks no other member. MongoDB also uses that read concern beside an AP keyspace.
"""

import json
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, cast

import typer

from benchmarks.harness.machine import exact_cpu_seconds
from benchmarks.harness.measurement import BenchmarkError
from benchmarks.harness.processes import Children, LoadProcess, module, run
from benchmarks.systems.mongodb import start_replica_set
from benchmarks.ycsb.stores import MongoDb
from tests.live.local_cluster import LocalCluster
from tests.live.ports import free_base_port

_PATIENCE_SECONDS = 900.0
_SETTINGS = """
[keyspaces]
default = {{ mode = "{mode}" }}
tagged = {{ mode = "{mode}", placement = "tags" }}
redis = {{ mode = "{mode}", {redis} }}
"""
_REDIS_SETTINGS = {"ap": 'conflicts = "newest"', "cp": 'placement = "one", typed = true'}


class Store:
    """The process that calls a store, and the ids of the store's processes."""

    def __init__(self, caller: LoadProcess, node_ids: Sequence[int]) -> None:
        self._caller, self._node_ids = caller, node_ids
        self.cases = cast("list[str]", caller.call({}, _PATIENCE_SECONDS)["cases"])

    def measure(self, case: str, seconds: float) -> tuple[float, float]:
        """Return the time and the CPU time of one call in ms."""
        before = exact_cpu_seconds(self._node_ids) or 0.0
        result = cast("dict[str, float]", self._caller.call({"case": case, "seconds": seconds}, _PATIENCE_SECONDS))
        node_seconds = (exact_cpu_seconds(self._node_ids) or 0.0) - before
        return 1000 * result["seconds"] / result["calls"], 1000 * (result["cpu"] + node_seconds) / result["calls"]


def _start_kvbus(children: Children, name: str, python: Sequence[str], mode: str, load: dict[str, object]) -> Store:
    """Start a cluster and its caller. ``python`` is the command that starts the installation's interpreter."""
    cluster = LocalCluster(
        children.folder / name, lambda arguments: run([*python, "-m", "kvbus", *arguments], _PATIENCE_SECONDS)
    )
    children.cleanup.callback(cluster.down)
    cluster.up(3, _SETTINGS.format(mode=mode, redis=_REDIS_SETTINGS[mode]), mode=mode)
    options = {**load, "mode": mode, "addresses": cluster.addresses, "port": free_base_port(1)}
    options["folder"] = str(cluster.folder)
    command = [*python, str(Path(__file__).with_name("calls.py")), json.dumps(options)]
    return Store(LoadProcess(children, name, command), cluster.pids)


def _start_mongodb(children: Children, load: dict[str, object]) -> Store:
    url, process_ids = start_replica_set(children)
    command = module("benchmarks.everyday.mongodb_calls", json.dumps({**load, "url": url}))
    return Store(LoadProcess(children, "mongodb", command), process_ids)


def main(
    words: Annotated[
        list[str] | None, typer.Argument(description="Run only the cases whose name has one of these.")
    ] = None,
    modes: Annotated[list[str] | None, typer.Option("--mode", description="ap or cp. The default is both.")] = None,
    keys: Annotated[int, typer.Option(ge=100, description="The number of keys. A tenant has 100 of them.")] = 50_000,
    value_bytes: Annotated[int, typer.Option(ge=42, description="The size of a value's JSON.")] = 42,
    ttl_ms: Annotated[int | None, typer.Option(description="The values' TTL, which must outlast the run.")] = None,
    rounds: Annotated[int, typer.Option(ge=1)] = 3,
    seconds: Annotated[float, typer.Option(description="The minimum duration of a round.")] = 0.4,
    baseline: Annotated[
        Path | None, typer.Option(description="The Python interpreter of another installation.")
    ] = None,
    mongodb: Annotated[bool, typer.Option("--mongodb", description="Use MongoDB as the baseline.")] = False,
) -> None:
    """Time everyday calls, optionally in turns with another version of kvbus or with MongoDB."""
    if mongodb and (remedy := "omit --baseline" if baseline else MongoDb.missing()):
        raise BenchmarkError(f"To compare with MongoDB, {remedy}.")
    pythons = {"checkout": [sys.executable]}
    if baseline is not None:
        # Neither the path nor the working directory may lead that interpreter to this checkout.
        pythons["baseline"] = ["env", "-u", "PYTHONPATH", "PYTHONSAFEPATH=1", str(baseline.absolute())]
    load: dict[str, object] = {"keys": keys, "value_bytes": value_bytes, "ttl_ms": ttl_ms}
    headings = ["ms", "CPU ms"]
    if baseline or mongodb:
        headings += ["baseline ms", "CPU ms", "speed-up", "in CPU time", "lowest", "highest"]
    print(f"{'case':48}", *(f"{heading:>11}" for heading in headings))
    for mode in modes or ("cp", "ap"):
        with TemporaryDirectory(prefix="everyday-") as folder, Children(Path(folder)) as children:
            stores = [_start_kvbus(children, name, python, mode, load) for name, python in pythons.items()]
            if mongodb:
                stores.append(_start_mongodb(children, {**load, "mode": mode}))
            for case in stores[0].cases:
                if case in stores[-1].cases and (not words or any(word in case for word in words)):
                    figures = _compare(stores, case, rounds, seconds)
                    print(f"{mode} {case:45}", *(f"{figure:11.2f}" for figure in figures), flush=True)


def _compare(stores: Sequence[Store], case: str, rounds: int, seconds: float) -> list[float]:
    # The first call also writes the keys that the case needs.
    for each in stores:
        each.measure(case, 0)
    results = [[figure for each in stores for figure in each.measure(case, seconds)] for _ in range(rounds)]
    medians = [median(column) for column in zip(*results, strict=True)]
    if len(stores) == 1:
        return medians
    speed_ups = [row[2] / row[0] for row in results]
    return [*medians, median(speed_ups), median(row[3] / row[1] for row in results), min(speed_ups), max(speed_ups)]


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        typer.run(main)
    except BenchmarkError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
