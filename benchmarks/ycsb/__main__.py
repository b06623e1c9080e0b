"""``python -m benchmarks.ycsb``: YCSB's workloads A, B and F on kvbus, MongoDB and Valkey, in interleaved rounds.

Records are JSON objects of 1 KB, which each read decodes, and keys are Zipfian. All traffic is encrypted, also between
the members: kvbus uses CURVE, and MongoDB and Valkey use TLS with client certificates. "kvbus R1" is an AP keyspace
with ``r = 1`` and ``w = 3``. Every client has opened all its connections before the first round begins.

The benchmark skips a store that is not installed, and says how to install it. Valkey must be version 8.1 or newer. AP
keyspaces skip workload F, because they keep concurrent changes as siblings, which is different work. The exit status
is 1 if a call fails.
"""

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
from benchmarks.ycsb.callers import Callers, connect
from benchmarks.ycsb.stores import PEERS, start_kvbus
from benchmarks.ycsb.workload import Keys, Round, Target, Workload

_ROWS = {f"{mix}:{kind}": (mix, kind) for mix, kind in product(Workload, Callers)}


def main(
    *,
    workload: Annotated[list[Workload] | None, typer.Option(description="The default is all.")] = None,
    callers: Annotated[list[Callers] | None, typer.Option(description="The default is all.")] = None,
    row: Annotated[
        list[str] | None,
        typer.Option(
            metavar="WORKLOAD:CALLERS", description="Measure only this row, such as b:workers. It can be repeated."
        ),
    ] = None,
    rounds: Annotated[int, typer.Option(ge=1)] = 3,
    seconds: Annotated[float, typer.Option(ge=0.1, description="The length of a round.")] = 2,
    keys: Annotated[int, typer.Option(ge=1, description="The number of records.")] = 20_000,
) -> None:
    """Run YCSB through each store's Python client, on three local members of each store."""
    rows = chosen_rows(workload or (), callers or (), row or ())
    has_failed, zipfian = False, Keys(keys)
    with TemporaryDirectory(prefix="ycsb-") as folder, Children(Path(folder)) as children:
        ap, fast_reads, cp = start_kvbus(children, zipfian.names)
        peers: list[Target] = []
        for peer in PEERS:
            if remedy := peer.missing():
                print(f"{peer.name} is missing: {remedy}.", flush=True)
            else:
                peers.append(peer.start(children, zipfian.names))
        for mix, kind in rows:
            targets = [cp, *peers] if mix is Workload.F else [ap, fast_reads, cp, *peers]
            samples = {target.name: list[Sample]() for target in targets}
            with connect(kind, targets, zipfian) as run:
                for turn in range(rounds):
                    for target in targets[turn % len(targets) :] + targets[: turn % len(targets)]:
                        current = Round(mix, seconds)
                        samples[target.name].append(current.sample(run(target.name, current)))
            theirs = {peer.name: samples[peer.name] for peer in peers}
            for name, own in samples.items():
                print(f"{mix} {kind:7} {name:8}", summary(own, {} if name in theirs else theirs), flush=True)
                has_failed |= any(sample.errors for sample in own)
    sys.exit(int(has_failed))


def chosen_rows(
    workloads: Sequence[Workload], callers: Sequence[Callers], rows: Sequence[str]
) -> list[tuple[Workload, Callers]]:
    """Return the rows that the options select."""
    if not rows:
        return list(product(workloads or Workload, callers or Callers))
    if workloads or callers:
        raise typer.BadParameter("--row cannot be combined with --workload or --callers")
    if unknown := [row for row in rows if row.lower() not in _ROWS]:
        raise typer.BadParameter(f"there is no row {unknown[0]!r}; choose from {', '.join(_ROWS)}")
    return [_ROWS[row.lower()] for row in rows]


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
