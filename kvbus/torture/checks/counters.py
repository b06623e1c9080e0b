"""The checker ``metrics``: no counter of a node falls, and the counters agree with what the clients have seen."""

from collections import Counter
from collections.abc import Mapping, Sequence

from kvbus.core.metrics import Metrics
from kvbus.sim.process import Process
from kvbus.sim.world import World
from kvbus.testing.history import Operation
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of

_POLL_SECONDS = 2.0
_ENGINE_COUNTERS = (
    *("cache_hits", "cache_misses", "bloom_probes", "bloom_false_positives", "maintenance_failures"),
    *("flushes", "flushed_bytes", "flush_us", "compactions", "compacted_bytes", "compaction_us", "loaded_bytes"),
)
_TOLERANCE = 0.05


class CounterCheck:
    """Reads the counters of all running nodes periodically. Only a restart may reset them."""

    def __init__(self, world: World) -> None:
        self._world = world
        # The last reading of each run of each node.
        self._readings: dict[Metrics, Mapping[str, float]] = {}
        self._problems: list[str] = []
        self._count = 0
        self._poll()

    def _poll(self) -> None:
        self._read()
        self._world.timeline.at(self._world.timeline.now + _POLL_SECONDS, self._poll)

    def _read(self) -> None:
        for node, process in self._world.processes.items():
            if process.is_up:
                before, now = self._readings.get(process.metrics, {}), _counters(process)
                self._readings[process.metrics], self._count = now, self._count + 1
                self._problems += [
                    f"{name} of {node} fell from {before.get(name, 0)} to {value}"
                    for name, value in now.items()
                    if value < before.get(name, 0)
                ]

    def verdict(self, history: Sequence[Operation] = (), network_seconds: float = 0.0) -> Verdict:
        """Check that no counter has fallen, and compare the request metrics with ``history`` if it is given.

        Args:
            history: All operations since the nodes started. Each must have been one request that was answered.
            network_seconds: The longest round-trip time between a client and a node.
        """
        self._read()
        problems = self._problems + (self._differences(history, network_seconds) if history else [])
        return verdict_of("metrics", problems, "no counter fell or contradicts the clients", self._count)

    def _differences(self, history: Sequence[Operation], network_seconds: float) -> list[str]:
        seen = Counter[tuple[str, str]]((each.op, each.error or "ok") for each in history)
        counted = Counter[tuple[str, str]]()
        seen_seconds, counted_seconds = dict.fromkeys(seen, 0.0), dict.fromkeys(seen, 0.0)
        for each in history:
            seen_seconds[each.op, each.error or "ok"] += (each.end or each.start) - each.start
        for metrics in self._readings:
            for (op, _, outcome), histogram in metrics.request_seconds.items():
                counted[op, outcome] += sum(histogram.counts)
                counted_seconds[op, outcome] = counted_seconds.get((op, outcome), 0.0) + histogram.total
        problems: list[str] = []
        for name in seen | counted:
            what = " with the outcome ".join(name)
            if counted[name] != seen[name]:
                problems.append(f"{what}: the nodes counted {counted[name]}, and the clients saw {seen[name]}")
                continue
            measured, actual = counted_seconds[name] / seen[name], seen_seconds[name] / seen[name]
            if not (actual - network_seconds) * (1 - _TOLERANCE) <= measured <= actual * (1 + _TOLERANCE):
                problems.append(f"{what}: the nodes measured {measured:.4f} s, and the clients {actual:.4f} s")
        return problems


def _counters(process: Process) -> dict[str, float]:
    stats, metrics = process.node.stats(), process.metrics
    counters: dict[str, float] = {name: value for name, value in stats.items() if name.endswith("_total")}
    counters |= {name: stats[f"engine_{name}"] for name in _ENGINE_COUNTERS if f"engine_{name}" in stats}
    counters |= {name: value for name, value in vars(metrics).items() if name.endswith("_total")}
    counters |= {f"operations with the outcome {name}": count for name, count in metrics.outcomes().items()}
    return counters
