"""``python -m benchmarks.overload``: measure goodput against offered load, for kvbus and etcd.

A closed loop first measures the capacity of each system. An open loop then offers multiples of that capacity. Goodput
counts the writes that succeed within their deadline.

The capacity is a peak rate with 1,536 new keys in flight on an empty cluster. A goodput above it means that it was
underestimated. etcd receives each batch as one transaction. With one key per request, etcd's generator falls behind, so
its last points do not measure etcd alone.
"""

import json
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Annotated

import typer

from benchmarks.harness.machine import describe_machine
from benchmarks.harness.measurement import VALUE_BYTES, BenchmarkError
from benchmarks.harness.processes import Children, run
from benchmarks.loads import overload as load
from benchmarks.overload_plot import HEADER, Point, row
from benchmarks.systems.etcd import Etcd, installed_version
from benchmarks.systems.go_driver import build
from benchmarks.systems.kvbus_cluster import Kvbus, KvbusCp

_BATCHES, _LOADS = (32, 1), (0.5, 1, 2, 4)
_SYSTEMS: tuple[Callable[[Children], Kvbus | Etcd], ...] = (Kvbus, KvbusCp, Etcd)
_GRACE_SECONDS = 60

Offer = Callable[[int, float, float], Counter[str]]


def main(
    seconds: Annotated[float, typer.Option(ge=1, description="The duration of each measurement.")] = 4,
    result: Annotated[Path, typer.Option("--json", description="The file for the results.")] = Path("overload.json"),
) -> None:
    """Offer up to four times the capacity to three nodes of kvbus and of etcd. The run takes about four minutes."""
    if result.is_dir() or not os.access(result.parent, os.W_OK):
        raise typer.BadParameter(f"cannot write {result}; choose a file in an existing, writable directory")
    machine, points = describe_machine(Path(gettempdir())), list[Point]()
    print(HEADER)
    for batch, make in product(_BATCHES, _SYSTEMS):
        with TemporaryDirectory() as folder, Children(Path(folder)) as children:
            system = make(children)
            if reason := system.missing():
                print(f"{system.name} is skipped: {reason}", file=sys.stderr)
                continue
            try:
                for point in _measure(*_start(system, children.folder), batch, seconds):
                    points.append(point)
                    print(row(point), flush=True)
            except BenchmarkError as error:
                sys.exit(str(error))
        result.write_text(json.dumps({"machine": machine, "points": points}), encoding="utf-8")


def _start(system: Kvbus | Etcd, folder: Path) -> tuple[str, Offer]:
    if isinstance(system, Kvbus):
        system.start()
        return f"kvbus {system.mode.upper()}", partial(load.offer, system.addresses.split(","))
    system.start(keys=1)
    binary = build(folder / "etcd-overload", "etcd_overload.go")
    return f"etcd {installed_version()}", partial(_offer_to_etcd, binary, system.addresses)


def _offer_to_etcd(binary: Path, addresses: str, batch: int, rate: float, seconds: float) -> Counter[str]:
    options = {
        "addresses": addresses, "connections": load.CONNECTIONS, "batch": batch, "value": VALUE_BYTES, "rate": rate,
        "in-flight": load.KEYS_IN_FLIGHT, "deadline": f"{load.DEADLINE_SECONDS}s", "warmup": f"{load.WARMUP_SECONDS}s",
        "length": f"{seconds}s",
    }  # fmt: skip
    command = [str(binary), *(f"-{name}={value}" for name, value in options.items())]
    return Counter[str](json.loads(run(command, seconds + _GRACE_SECONDS)))


def _measure(name: str, offer: Offer, batch: int, seconds: float) -> Iterator[Point]:
    if not (capacity := offer(batch, 0, seconds)["completed"] / seconds):
        raise BenchmarkError(f"{name} completed no write in time; run the benchmark on an idle machine")
    for factor in _LOADS:
        counts = offer(batch, factor * capacity, seconds)
        sent = max(1, counts["sent"])
        yield Point(
            system=name,
            batch=batch,
            capacity=capacity,
            offered=sent / seconds / capacity,
            goodput=counts["completed"] / seconds / capacity,
            refused=counts["refused"] / sent,
            timed_out=(sent - counts["succeeded"] - counts["refused"]) / sent,
        )


if __name__ == "__main__":
    typer.run(main)
