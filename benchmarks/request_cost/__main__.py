"""``python -m benchmarks.request_cost``: count the work per request, and compare it with the committed table.

Three real nodes and the real client run in lockstep on a virtual clock, so the machine's speed and load do not matter.
All figures are per key. Those of the nodes are sums over all three, and include their timers. The event loop, compiled
code and the kernel are not counted, so confirm a gain with ``python -m benchmarks``.

The loads ``x1`` and ``x64`` are 1 and 64 clients on plain sockets, which have one request each and do not route.
``client`` is the blocking Python client with one key per call, and ``batch`` is that client with 256 keys per call.
``shared`` sends such batches to each node in turn, as many clients do that write the same keys. A transaction checks
and writes two keys. ``10k`` sends batches of 16 values of 10 KB to each node in turn, and the check also covers the
bytes that the nodes hash, send to each other and write for them. Flushes and compactions are not counted.
``list`` reads a collection with the blocking client: the 100 values of one hash tag, or those of 16 tags.
"""

import json
import signal
import sys
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.harness.measurement import BenchmarkError
from benchmarks.harness.processes import Children, module
from benchmarks.request_cost import table
from benchmarks.request_cost.table import CASES, Cost
from tests.live.ports import free_base_port


def main(
    prefixes: Annotated[
        list[str] | None,
        typer.Argument(metavar="[CASE]...", description='Cases or their first words, such as "ap put".'),
    ] = None,
    ledger: Annotated[bool, typer.Option("--ledger", description="List the cost of each function.")] = False,
    check: Annotated[
        bool, typer.Option("--check", description="Exit with status 1 if a cost has risen by over 1 %.")
    ] = False,
    update: Annotated[bool, typer.Option("--update", description="Write the results to the committed table.")] = False,
) -> None:
    """Count the bytecodes, calls, steps, wake-ups and fsyncs per key. The benchmark needs Linux and Python 3.14."""
    cases = _select(prefixes) if prefixes else CASES
    if check and update:
        raise typer.BadParameter("pass either --check or --update")
    if not Path("/proc/self/task").is_dir():
        raise BenchmarkError("this benchmark reads /proc; run it on Linux")
    if not sys.version.startswith(f"{table.PYTHON}."):
        reason = f"the committed table is for Python {table.PYTHON}, and other versions have different bytecodes"
        if not check:
            raise BenchmarkError(f"{reason}; run this benchmark with Python {table.PYTHON}")
        print(f"The cost of requests is not checked, because {reason}.")
        return
    costs: dict[str, Cost] = {}
    print(table.HEADER)
    for case, cost, functions in _measure(cases):
        costs[case] = cost
        print(table.row(case, cost), *(functions if ledger else ()), sep="\n", flush=True)
    if update:
        table.write(table.read() | costs if prefixes else costs)
        print(f"Updated {table.PATH}.")
    else:
        has_risen, report = table.compare(table.read(), costs)
        print(report)
        sys.exit(int(check and has_risen))


def _select(prefixes: Sequence[str]) -> Sequence[str]:
    selected: list[str] = []
    for prefix in prefixes:
        if not (matches := [case for case in CASES if f"{case} ".startswith(f"{prefix} ")]):
            raise typer.BadParameter(f"no case begins with {prefix!r}; the cases are: {', '.join(CASES)}")
        selected += matches
    return [case for case in CASES if case in selected]


def _measure(cases: Sequence[str]) -> Iterator[tuple[str, Cost, list[str]]]:
    """Yield each case with its cost and its ledger. The modes run concurrently, in one process each."""
    with TemporaryDirectory(prefix="request-cost-") as folder, Children(Path(folder)) as children:
        command = ["env", "PYTHONHASHSEED=0", "PYTHONOPTIMIZE=", *module("benchmarks.request_cost.trial")]
        trials = {
            mode: children.spawn(mode, [*command, mode, str(free_base_port(3)), *group], has_pipes=True)
            for mode, group in groupby(cases, lambda case: case.split()[0])
        }
        for mode, process in trials.items():
            assert process.stdout is not None
            for case, figures, functions in map(json.loads, process.stdout):
                yield case, Cost(*figures), functions
            if status := process.wait():
                log = children.log(mode).read_text(errors="replace")
                raise BenchmarkError(f"the process for the {mode.upper()} cases failed ({status}):\n{log}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        typer.run(main)
    except BenchmarkError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
