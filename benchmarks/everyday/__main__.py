"""``python -m benchmarks.everyday``: time listings, counts, batches and other everyday calls on three nodes.

Each call is made by one caller, through the blocking client, asyncio, the command line or a gateway. A figure is the
median of the rounds. The CPU time is that of the caller, the gateway and the nodes together. With ``--baseline``,
another installation of kvbus gets its own cluster, and the two take turns.
"""

from __future__ import annotations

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
from benchmarks.harness.processes import Children, LoadProcess, run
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


class Installation:
    """A cluster and the process that calls it. ``python`` is the command that starts the installation's interpreter."""

    def __init__(
        self, children: Children, name: str, python: Sequence[str], mode: str, load: dict[str, object]
    ) -> None:
        cluster = LocalCluster(
            children.folder / name, lambda arguments: run([*python, "-m", "kvbus", *arguments], _PATIENCE_SECONDS)
        )
        children.cleanup.callback(cluster.down)
        cluster.up(3, _SETTINGS.format(mode=mode, redis=_REDIS_SETTINGS[mode]), mode=mode)
        options = {**load, "mode": mode, "addresses": cluster.addresses, "port": free_base_port(1)}
        options["folder"] = str(cluster.folder)
        command = [*python, str(Path(__file__).with_name("calls.py")), json.dumps(options)]
        self._caller, self._node_ids = LoadProcess(children, name, command), cluster.pids
        self.cases = cast("list[str]", self._caller.call({}, _PATIENCE_SECONDS)["cases"])

    def measure(self, case: str, seconds: float) -> tuple[float, float]:
        """Return the time and the CPU time of one call in ms."""
        before = exact_cpu_seconds(self._node_ids) or 0.0
        result = cast("dict[str, float]", self._caller.call({"case": case, "seconds": seconds}, _PATIENCE_SECONDS))
        node_seconds = (exact_cpu_seconds(self._node_ids) or 0.0) - before
        return 1000 * result["seconds"] / result["calls"], 1000 * (result["cpu"] + node_seconds) / result["calls"]


def main(
    words: Annotated[list[str] | None, typer.Argument(help="Run only the cases whose name has one of these.")] = None,
    modes: Annotated[list[str] | None, typer.Option("--mode", help="ap or cp. The default is both.")] = None,
    keys: Annotated[int, typer.Option(min=100, help="The number of keys. A tenant has 100 of them.")] = 50_000,
    value_bytes: Annotated[int, typer.Option(min=42, help="The size of a value's JSON.")] = 42,
    ttl_ms: Annotated[int | None, typer.Option(help="The values' TTL, which must outlast the run.")] = None,
    rounds: Annotated[int, typer.Option(min=1)] = 3,
    seconds: Annotated[float, typer.Option(help="The minimum duration of a round.")] = 0.4,
    baseline: Annotated[Path | None, typer.Option(help="The Python interpreter of another installation.")] = None,
) -> None:
    """Time everyday calls, optionally in turns with another version of kvbus."""
    pythons = {"checkout": [sys.executable]}
    if baseline is not None:
        # Neither the path nor the working directory may lead that interpreter to this checkout.
        pythons["baseline"] = ["env", "-u", "PYTHONPATH", "PYTHONSAFEPATH=1", str(baseline.absolute())]
    load: dict[str, object] = {"keys": keys, "value_bytes": value_bytes, "ttl_ms": ttl_ms}
    headings = ["ms", "CPU ms", *(["baseline ms", "CPU ms", "speed-up", "in CPU time"] if baseline else [])]
    print(f"{'case':46}", *(f"{heading:>11}" for heading in headings))
    for mode in modes or ("cp", "ap"):
        with TemporaryDirectory(prefix="everyday-") as folder, Children(Path(folder)) as children:
            installations = [Installation(children, name, python, mode, load) for name, python in pythons.items()]
            for case in installations[0].cases:
                if not words or any(word in case for word in words):
                    figures = _compare(installations, case, rounds, seconds)
                    print(f"{mode} {case:43}", *(f"{figure:11.2f}" for figure in figures), flush=True)


def _compare(installations: Sequence[Installation], case: str, rounds: int, seconds: float) -> list[float]:
    # The first call also writes the keys that the case needs.
    for each in installations:
        each.measure(case, 0)
    results = [[figure for each in installations for figure in each.measure(case, seconds)] for _ in range(rounds)]
    if len(installations) > 1:
        results = [[*row, row[2] / row[0], row[3] / row[1]] for row in results]
    return [median(column) for column in zip(*results, strict=True)]


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        typer.run(main)
    except BenchmarkError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
