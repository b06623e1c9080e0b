"""The cases, the committed table of their costs, and the comparison with that table."""

from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.measurement import BenchmarkError

PYTHON = "3.14"
PATH = Path(__file__).with_name(f"python{PYTHON}.txt")
_LOADS = (*map(" ".join, product(("put", "get"), ("x1", "x64", "client", "batch"))), "put shared")
_LARGE_LOADS = ("put 10k", "get 10k")
_RANGE_LOADS = ("list tag", "list all")
CASES = (
    *(f"ap {load}" for load in (*_LOADS, *_LARGE_LOADS, *_RANGE_LOADS)),
    *(f"cp {load}" for load in (*_LOADS, "txn client", *_LARGE_LOADS, *_RANGE_LOADS)),
)
_CHECKED = ("bytecodes", "client_bytecodes", "fsyncs")
_CHECKED_IF_LARGE = ("bytes_hashed", "bytes_sent", "bytes_written")
_TOLERANCE_PERCENT = 1
_UPDATE = "python -m benchmarks.request_cost --update"
_NAME_WIDTH = 14


class Cost(NamedTuple):
    """The work for one key. All figures without the word "client" are those of the nodes."""

    bytecodes: float
    calls: float
    steps: float
    wake_ups: float
    fsyncs: float
    client_bytecodes: float
    client_calls: float
    bytes_hashed: float
    bytes_sent: float
    bytes_written: float


HEADER = (
    "case            bytecodes    calls  steps  wake-ups   fsyncs  client bytecodes  client calls"
    "   hashed     sent  written"
)


def row(case: str, cost: Cost) -> str:
    """Format one row. The checked figures have enough digits to keep rounding far below the tolerance."""
    return case.ljust(
        _NAME_WIDTH
    ) + "{:11,.1f}{:9.1f}{:7.2f}{:10.2f}{:9.5f}{:18,.1f}{:14.1f}{:9,.0f}{:9,.0f}{:9,.0f}".format(*cost)


def write(costs: Mapping[str, Cost], path: Path = PATH) -> None:
    path.write_text("\n".join([HEADER, *(row(case, costs[case]) for case in CASES), ""]), encoding="utf-8")


def read(path: Path = PATH) -> dict[str, Cost]:
    try:
        lines = path.read_text(encoding="utf-8").splitlines()[1:]
        rows = {line[:_NAME_WIDTH].rstrip(): line[_NAME_WIDTH:].replace(",", "").split() for line in lines}
        return {case: Cost(*map(float, rows[case])) for case in CASES}
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise BenchmarkError(f"cannot read {path} ({error!r}); restore it, or run {_UPDATE}") from None


def compare(committed: Mapping[str, Cost], measured: Mapping[str, Cost]) -> tuple[bool, str]:
    """Return whether a checked figure has risen by more than the tolerance, and a report of the changes."""
    has_risen, lines = False, list[str]()
    large = [case for case in measured if case.endswith(_LARGE_LOADS)]
    for case, figure in (*product(measured, _CHECKED), *product(large, _CHECKED_IF_LARGE)):
        old, new = getattr(committed[case], figure), getattr(measured[case], figure)
        if abs(new - old) > old * _TOLERANCE_PERCENT / 100:
            has_risen |= new > old
            change = f"{(new / old - 1) * 100:+.1f} %" if old else "new"
            lines.append(f"{case}: the {figure.replace('_', ' ')} changed from {old:,.5g} to {new:,.5g} ({change}).")
    if has_risen:
        lines.append("Requests have become more expensive. Find the cause with --ledger.")
        lines.append(f"To accept the cost, run {_UPDATE}, and give the reason in the commit message.")
    elif lines:
        lines.append(f"Requests have become cheaper. To protect the gain, run {_UPDATE}.")
    else:
        lines.append(f"The costs are within {_TOLERANCE_PERCENT} % of the committed table.")
    return has_risen, "\n".join(lines)
