"""``python -m benchmarks.ycsb``: YCSB's workloads A, B and F on kvbus, MongoDB and Valkey, in interleaved rounds.

Records are JSON objects of 1 KB, which each read decodes, and keys are Zipfian. The benchmark skips a store that is not
installed, and says how to install it. Valkey must be version 8.1 or newer. AP keyspaces skip workload F, because
they keep concurrent changes as siblings, which is different work. The exit status is 1 if a call fails.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.harness.measurement import BenchmarkError, Sample
from benchmarks.harness.processes import Children
from benchmarks.ycsb.stores import Kvbus, MongoDb, Valkey
from benchmarks.ycsb.workload import Callers, Calls, Keys, Round, Store, Workload


def main(
    workload: Annotated[list[Workload] | None, typer.Option(help="The default is all.")] = None,
    callers: Annotated[list[Callers] | None, typer.Option(help="The default is all.")] = None,
    rounds: Annotated[int, typer.Option(min=1)] = 3,
    seconds: Annotated[float, typer.Option(min=0.1, help="The length of a round.")] = 2,
    keys: Annotated[int, typer.Option(min=1, help="The number of records.")] = 20_000,
) -> None:
    """Run YCSB through each store's Python client, on three local members of each store."""
    has_failed, zipfian = False, Keys(keys)
    with TemporaryDirectory(prefix="ycsb-") as folder, Children(Path(folder)) as children:
        ap, cp = Kvbus(children, "ap"), Kvbus(children, "cp")
        clients: dict[Store, Calls[object]] = {}
        stores: list[Store] = [ap, cp, MongoDb(children), Valkey(children)]
        for store in stores:
            if remedy := store.missing():
                print(f"{store.name} is missing: {remedy}.", flush=True)
            else:
                clients[store] = store.start(zipfian.names)
        for mix, kind in product(workload or Workload, callers or Callers):
            stores = [store for store in clients if store is not ap or mix is not Workload.F]
            samples = {store.name: list[Sample]() for store in stores}
            for turn in range(rounds):
                for store in stores[turn % len(stores) :] + stores[: turn % len(stores)]:
                    samples[store.name].append(Round(mix, zipfian, seconds).run(store, clients[store], kind))
            peers = {name: theirs for name, theirs in samples.items() if name not in (ap.name, cp.name)}
            for name, own in samples.items():
                print(f"{mix} {kind:7} {name:8}", summary(own, {} if name in peers else peers), flush=True)
                has_failed |= any(sample.errors for sample in own)
    sys.exit(int(has_failed))


def summary(own: Sequence[Sample], peers: dict[str, list[Sample]]) -> str:
    """Return the medians of a store's rounds, and its rate as a multiple of each peer's in the same round."""
    rate, p99_ms = median(each.ops_per_second for each in own), median(each.p99_us for each in own) / 1000
    parts = [f"{rate:7,.0f}/s", f"p99 {p99_ms:6.1f} ms"]
    for name, theirs in peers.items():
        pairs = zip(own, theirs, strict=True)
        if ratios := [ours.ops_per_second / other.ops_per_second for ours, other in pairs if other.ops_per_second]:
            parts.append(f"{median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f}) times {name}")
    if failed := [each for each in own if each.errors]:
        parts.append(f"{sum(each.errors for each in failed)} failed, such as {failed[-1].last_error}")
    return "   ".join(parts)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        typer.run(main)
    except BenchmarkError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
