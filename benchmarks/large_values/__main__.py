"""``python -m benchmarks.large_values``: values of 1 KB and 10 KB, in the cache and at ten times the memory budget.

By default, the command compares both modes with etcd for each size, content and amount of data. Neither system's
clients route, and each has one request in flight. A batch has 16 keys, and is one transaction in etcd. etcd stores its
values uncompressed, so their content does not matter to it. Both systems can use the page cache. The rounds are short,
and their compactions run after the clock has stopped.

``--steady SECONDS`` instead overwrites random keys through the Python client at a fixed rate, so it includes the cost
of compactions. If etcd is installed, it then gets the same load, and discards history that is older than 20 s. The
command exits with status 1 if a call to kvbus fails.
"""

import signal
import sys
from collections.abc import Generator
from contextlib import contextmanager
from enum import StrEnum
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.harness.measurement import BenchmarkError
from benchmarks.harness.processes import Children
from benchmarks.large_values.cluster import Cluster, Data
from benchmarks.large_values.comparison import compare
from benchmarks.large_values.steady import run_etcd, run_steady


class Content(StrEnum):
    """Random values do not compress, and JSON-like values do."""

    RANDOM = "random"
    JSON = "json"


@contextmanager
def _children() -> Generator[Children]:
    with TemporaryDirectory(prefix="large-values-") as folder, Children(Path(folder)) as children:
        yield children


def main(
    value_bytes: Annotated[list[int] | None, typer.Option(ge=100, description="The default is 1000 and 10000.")] = None,
    content: Annotated[list[Content] | None, typer.Option(description="The default is both.")] = None,
    budgets: Annotated[
        list[float] | None,
        typer.Option(ge=0.01, description="The data as a multiple of the budget: 0.25 and 10 by default."),
    ] = None,
    budget_mib: Annotated[int, typer.Option(ge=8, description="Each node's memory budget.")] = 96,
    engine: Annotated[str, typer.Option(description="The storage engine.")] = "lsm",
    rounds: Annotated[int, typer.Option(ge=1)] = 3,
    seconds: Annotated[float, typer.Option(ge=0.1, description="The length of a round.")] = 3,
    steady: Annotated[float | None, typer.Option(metavar="SECONDS", ge=1, description="Run the steady case.")] = None,
    mode: Annotated[str, typer.Option(description="The mode of the steady case.")] = "ap",
    rate: Annotated[
        float | None, typer.Option(ge=1, description="Its puts per second, or half of the maximum.")
    ] = None,
    etcd: Annotated[bool, typer.Option(description="Run the steady case on etcd too.")] = True,
) -> None:
    """Measure large values on three local nodes. The benchmark needs Linux."""
    has_failed = False
    for size, kind, multiple in product(value_bytes or (1000, 10_000), content or Content, budgets or (0.25, 10)):
        data = Data.generate(int(multiple * (budget_mib << 20)), size, is_json=kind is Content.JSON)
        print(f"\n{data.keys:,} {kind} values of {size:,} bytes, memory budget {budget_mib} MiB, {engine}", flush=True)
        with _children() as children:
            if steady is None:
                compare(children, data, engine, budget_mib, rounds, seconds)
                continue
            result = run_steady(Cluster(children, data, mode, engine, budget_mib), steady, rate)
        has_failed |= result.has_failed
        if etcd:
            with _children() as children:
                run_etcd(children, data, steady, result)
    sys.exit(int(has_failed))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        typer.run(main)
    except BenchmarkError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
