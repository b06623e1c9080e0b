"""A sliding window of one node's ``stats``, from which rates and latencies are computed."""

import re
from collections import defaultdict, deque
from collections.abc import Collection, Mapping

from kvbus.cli.status.survey import NodeReport
from kvbus.core.metrics import by_keyspace, stat_name

WINDOW_SECONDS = 10.0
"""The length of the window. A finished repair remains on the screen for this long."""
_RATE_SECONDS = 3.0
_WITHIN = re.compile(r"answered_within_(\d+)us")


class StatsWindow:
    """The recent statistics of one node. ``is_known`` is true after the first poll has succeeded or failed."""

    def __init__(self) -> None:
        self.is_known = False
        self._samples: deque[tuple[float, Mapping[str, int]]] = deque()

    @property
    def stats(self) -> Mapping[str, int]:
        """The latest sample, which is empty while the node does not respond."""
        return self._samples[-1][1] if self._samples else {}

    def add_sample(self, now: float, stats: Mapping[str, int]) -> None:
        """Add a sample. ``now`` is a monotonic time in seconds."""
        self.is_known = True
        if stats.get("answered_total", 0) < self.stats.get("answered_total", 0):
            # The node has restarted, which reset its counters.
            self._samples.clear()
        self._samples.append((now, stats))
        while self._samples[0][0] < now - WINDOW_SECONDS:
            self._samples.popleft()

    def mark_unreachable(self) -> None:
        self.is_known = True
        self._samples.clear()

    def reports(self) -> list[NodeReport]:
        """Return a report for each sample of the window."""
        return [NodeReport(stats=stats) for _, stats in self._samples]

    def increase(self, name: str, seconds: float = WINDOW_SECONDS) -> int:
        """Return the increase of a counter during the last ``seconds``."""
        return self.stats.get(name, 0) - self._before(seconds)[1].get(name, 0)

    def per_second(self, name: str) -> float | None:
        """Return a counter's rate per second, or None if the node lacks the counter or there is only one sample."""
        started_at, before = self._before(_RATE_SECONDS)
        if name not in before or started_at == self._samples[-1][0]:
            return None
        return self.increase(name, _RATE_SECONDS) / (self._samples[-1][0] - started_at)

    def latency_ms(self, share: float) -> float | None:
        """Estimate the recent latency quantile ``share`` in milliseconds, with the method that Prometheus uses."""
        rank = share * self.increase("answered_total", _RATE_SECONDS)
        if not rank:
            return None
        bounds = sorted(int(match[1]) for match in map(_WITHIN.fullmatch, self.stats) if match)
        lower, below = 0, 0
        for bound in bounds:
            count = self.increase(f"answered_within_{bound}us", _RATE_SECONDS)
            if count >= rank:
                return (lower + (bound - lower) * (rank - below) / (count - below)) / 1000
            lower, below = bound, count
        return lower / 1000

    def _before(self, seconds: float) -> tuple[float, Mapping[str, int]]:
        """Return the oldest sample that is at most ``seconds`` older than the latest sample."""
        if not self._samples:
            return 0.0, {}
        begin = self._samples[-1][0] - seconds
        return next(sample for sample in self._samples if sample[0] >= begin)


def keyspace_rates(windows: Collection[StatsWindow], counter: str) -> dict[str, float]:
    """Return the rate of a counter for each keyspace, summed over the nodes that have two samples of it."""
    rates: defaultdict[str, float] = defaultdict(float)
    for window in windows:
        for name in by_keyspace(window.stats, counter):
            if (rate := window.per_second(stat_name(name, counter))) is not None:
                # The counter falls if the keyspace is dropped and added again.
                rates[name] += max(rate, 0)
    return rates


def stored_kib(windows: Collection[StatsWindow], keyspace: str) -> int | None:
    """Return the size of a keyspace's replicas on the nodes that respond, or None if no node reports it."""
    sizes = [kib for window in windows if (kib := window.stats.get(stat_name(keyspace, "stored_kib"))) is not None]
    return sum(sizes) if sizes else None
