"""``python -m benchmarks.engines``: compare a cluster on the LSM engine with a cluster on the in-memory engine.

Three clusters run at the same time: one on each engine, and a second in-memory cluster as a control. The control's
ratio shows how much noise the machine adds.
"""

from __future__ import annotations

import sys
import tempfile
from argparse import ArgumentParser
from pathlib import Path

from benchmarks.harness.measurement import BenchmarkError, Op, Scenario
from benchmarks.harness.processes import CHECKOUT, Children
from benchmarks.harness.report import Spread
from benchmarks.systems.kvbus_cluster import Kvbus

ROUNDS, SECONDS = 9, 1.5
# The first writes of new keys and the flushes that follow are slower than the steady state.
_WARM_UP_ROUNDS, _WARM_UP_SECONDS = 3, 6.0
_LOOPS: tuple[tuple[Op, int], ...] = (("put", 512), ("put", 64), ("get", 512), ("get", 64), ("put", 1))
_SCENARIOS = [Scenario("kvbus", op, outstanding) for op, outstanding in _LOOPS]


def measure(clusters: dict[str, Kvbus]) -> dict[Scenario, dict[str, list[float]]]:
    """Return each cluster's throughput in each round, in ops/s. Every other round runs in reverse order."""
    names = list(clusters)
    speeds_by_scenario = {scenario: {name: list[float]() for name in names} for scenario in _SCENARIOS}
    for _ in range(_WARM_UP_ROUNDS):
        for name in names:
            clusters[name].measure(_SCENARIOS[0], _WARM_UP_SECONDS)
    for number in range(ROUNDS):
        for scenario in _SCENARIOS:
            for name in names if number % 2 == 0 else reversed(names):
                sample = clusters[name].measure(scenario, SECONDS)
                if sample.errors:
                    raise BenchmarkError(f"{name}: {sample.last_error}")
                speeds_by_scenario[scenario][name].append(sample.ops_per_second)
        print(f"round {number + 1}/{ROUNDS}", file=sys.stderr)
    return speeds_by_scenario


def main() -> None:
    """Run the benchmark and print the results."""
    ArgumentParser(prog="python -m benchmarks.engines", description=__doc__).parse_args()
    parent = CHECKOUT / ".bench"
    parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=parent) as folder, Children(Path(folder)) as children:
        engines = {"lsm": "lsm", "memory": "memory", "control": "memory"}
        clusters = {name: Kvbus(children, name, engine) for name, engine in engines.items()}
        for cluster in clusters.values():
            cluster.start()
        speeds_by_scenario = measure(clusters)
    for scenario, speeds in speeds_by_scenario.items():
        ratios = [
            Spread.of([mine / other for mine, other in zip(speeds[name], speeds["memory"], strict=True)])
            for name in ("lsm", "control")
        ]
        shown = [f"{ratio.median:.2f} ({ratio.least:.2f}-{ratio.greatest:.2f})" for ratio in ratios]
        print(f"{scenario.op}, {scenario.outstanding} in flight: lsm / memory {shown[0]}, memory / memory {shown[1]}")


if __name__ == "__main__":
    main()
