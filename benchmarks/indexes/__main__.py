"""``python -m benchmarks.indexes``: time queries, counts and indexed writes on three nodes, and on MongoDB.

One blocking caller makes each call. All cases of both stores take turns, and a figure is the median of the rounds. The
CPU time is that of the three servers. Neither store encrypts its traffic, and both fsync a write on two members. The
reads of kvbus are linearizable. MongoDB's default reads are not, because its primary does not ask the other members.
"""

import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter
from typing import Annotated, NamedTuple

import typer

from benchmarks.harness.machine import exact_cpu_seconds
from benchmarks.harness.measurement import BenchmarkError
from benchmarks.harness.processes import Children, module, run
from benchmarks.indexes import calls
from benchmarks.systems.mongodb import start_replica_set
from benchmarks.ycsb.stores import MongoDb
from kvbus import Client
from tests.live.local_cluster import LocalCluster

_PATIENCE_SECONDS = 120
_KVBUS, _MONGODB, _LINEARIZABLE = "kvbus", "MongoDB", "linearizable"

type Case = tuple[str, str]
"""A store and a call."""
type Stores = dict[str, tuple[calls.Calls, Sequence[int]]]
"""The calls of each store, and the ids of its processes."""


class Timing(NamedTuple):
    """The duration of one call, and the CPU time that the servers have used for it."""

    ms: float
    cpu_ms: float


class Target(NamedTuple):
    """A bound on the ratio of one figure of two cases."""

    name: str
    figure: str
    dividend: Case
    divisor: Case
    bound: float
    is_minimum: bool

    def line(self, rounds: Sequence[Mapping[Case, Timing]]) -> str:
        """Compare the cases within each round, because the machine's speed may change between rounds."""
        ratios = [
            getattr(each[self.dividend], self.figure) / getattr(each[self.divisor], self.figure) for each in rounds
        ]
        ratio = median(ratios)
        is_met = ratio >= self.bound if self.is_minimum else ratio <= self.bound
        return (
            f"{self.name:52}{ratio:6.2f} ({min(ratios):.2f} to {max(ratios):.2f}), "
            f"at {'least' if self.is_minimum else 'most'} {self.bound:g}: {'met' if is_met else 'missed'}"
        )


_PAGE = _KVBUS, calls.PAGE
_TARGETS = (
    Target("speed-up of a page over a listing", "ms", (_KVBUS, calls.LISTING), _PAGE, 4, True),
    Target("speed-up of a page over MongoDB, linearizable", "ms", (_LINEARIZABLE, calls.PAGE), _PAGE, 2, True),
    Target("time of a page with ten times the records", "ms", (_KVBUS, calls.LARGE_PAGE), _PAGE, 1.3, False),
    Target("CPU time of a put with an index", "cpu_ms", (_KVBUS, calls.INDEXED_PUT), (_KVBUS, calls.PUT), 1.3, False),
    Target(
        "CPU time of a bulk put with an index",
        "cpu_ms",
        (_KVBUS, calls.INDEXED_BULK_PUT),
        (_KVBUS, calls.BULK_PUT),
        3,
        False,
    ),
)


def _start_kvbus(children: Children, tenants: int) -> Stores:
    cluster = LocalCluster(children.folder / _KVBUS, lambda words: run(module("kvbus", *words), _PATIENCE_SECONDS))
    children.cleanup.callback(cluster.down)
    cluster.up(3, calls.SETTINGS, mode="cp")
    client = children.cleanup.enter_context(Client(cluster.addresses, deadline_ms=1000 * _PATIENCE_SECONDS))
    return {_KVBUS: (calls.kvbus_calls(client, tenants), cluster.pids)}


def _start_mongodb(children: Children, tenants: int) -> Stores:
    url, process_ids = start_replica_set(children)
    client = children.cleanup.enter_context(import_module("pymongo").MongoClient(url))
    default, linearizable = calls.mongodb_calls(client.indexes, tenants)
    return {_MONGODB: (default, process_ids), _LINEARIZABLE: (linearizable, process_ids)}


def _measure(call: Callable[[], object], process_ids: Sequence[int], seconds: float) -> Timing:
    # The first call absorbs the work that the previous case has left to the servers.
    call()
    count, cpu_before, started_at = 0, exact_cpu_seconds(process_ids) or 0.0, perf_counter()
    while (elapsed := perf_counter() - started_at) < seconds or not count:
        call()
        count += 1
    return Timing(1000 * elapsed / count, 1000 * ((exact_cpu_seconds(process_ids) or 0.0) - cpu_before) / count)


def _round(stores: Stores, seconds: float) -> dict[Case, Timing]:
    return {
        (store, name): _measure(call, process_ids, seconds)
        for store, (cases, process_ids) in stores.items()
        for name, call in cases.items()
    }


def _print_report(stores: Stores, rounds: Sequence[Mapping[Case, Timing]]) -> None:
    print(f"{'call':28}", *(f"{f'{store} ms':>16}{'CPU ms':>8}" for store in stores))
    for name in stores[_KVBUS][0]:
        cells = [
            f"{median(each[store, name].ms for each in rounds):16.2f}"
            f"{median(each[store, name].cpu_ms for each in rounds):8.2f}"
            for store in stores
            if (store, name) in rounds[0]
        ]
        print(f"{name:28}", *cells)
    print()
    for target in _TARGETS:
        if target.dividend in rounds[0]:
            print(target.line(rounds))


def main(
    tenants: Annotated[int, typer.Option(ge=1, description="The number of tenants. Each has 26,000 records.")] = 10,
    rounds: Annotated[int, typer.Option(ge=1)] = 7,
    seconds: Annotated[float, typer.Option(description="The minimum duration of a case in each round.")] = 1.0,
    quick: Annotated[bool, typer.Option("--quick", description="Use one tenant and five short rounds.")] = False,
    mongodb: Annotated[bool, typer.Option("--mongodb", description="Also measure MongoDB.")] = False,
) -> None:
    """Time queries, counts and indexed writes, optionally in turns with MongoDB."""
    if mongodb and (remedy := MongoDb.missing()):
        raise BenchmarkError(f"To compare with MongoDB, {remedy}.")
    if quick:
        tenants, rounds, seconds = 1, 5, 0.25
    with TemporaryDirectory(prefix="indexes-") as folder, Children(Path(folder)) as children:
        stores = _start_kvbus(children, tenants) | (_start_mongodb(children, tenants) if mongodb else {})
        _print_report(stores, [_round(stores, seconds) for _ in range(rounds)])


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        typer.run(main)
    except BenchmarkError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
