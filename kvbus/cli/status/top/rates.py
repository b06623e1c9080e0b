"""What a node has told of late: its ``stats`` of the last seconds, and how fast they grow."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Mapping

WINDOW_SECONDS = 10.0
"""For how long a repair that has ended is still shown."""
_RATE_SECONDS = 3.0
_WITHIN = re.compile(r"answered_within_(\d+)us")


class Figures:
    """One node's figures. ``is_known`` says whether it has answered, or has failed to."""

    def __init__(self) -> None:
        self.is_known = False
        self._samples: deque[tuple[float, Mapping[str, int]]] = deque()

    @property
    def stats(self) -> Mapping[str, int]:
        """What the node said last; empty while it does not answer."""
        return self._samples[-1][1] if self._samples else {}

    def tell(self, now: float, stats: Mapping[str, int]) -> None:
        """Take an answer; ``now`` is in seconds by a clock that does not jump."""
        self.is_known = True
        if stats.get("answered_total", 0) < self.stats.get("answered_total", 0):
            # The node was started again, and counts from 0.
            self._samples.clear()
        self._samples.append((now, stats))
        while self._samples[0][0] < now - WINDOW_SECONDS:
            self._samples.popleft()

    def miss(self) -> None:
        """Take it that the node does not answer."""
        self.is_known = True
        self._samples.clear()

    def had(self, name: str) -> bool:
        """Say whether the node has told of ``name`` more than 0 of late."""
        return any(stats.get(name) for _, stats in self._samples)

    def grown(self, name: str, seconds: float = WINDOW_SECONDS) -> int:
        """Return by how much a counter has grown in the last ``seconds``."""
        return self.stats.get(name, 0) - self._before(seconds)[1].get(name, 0)

    def per_second(self, name: str) -> float | None:
        """Return how much a counter grows a second; None where the node does not have it, or answered only once."""
        begun, before = self._before(_RATE_SECONDS)
        if name not in before or begun == self._samples[-1][0]:
            return None
        return self.grown(name, _RATE_SECONDS) / (self._samples[-1][0] - begun)

    def latency_ms(self, share: float) -> float | None:
        """Return within how many ms that share of the operations was answered of late, as Prometheus estimates it."""
        rank = share * self.grown("answered_total", _RATE_SECONDS)
        if not rank:
            return None
        bounds = sorted(int(found[1]) for found in map(_WITHIN.fullmatch, self.stats) if found)
        lower, below = 0, 0
        for bound in bounds:
            count = self.grown(f"answered_within_{bound}us", _RATE_SECONDS)
            if count >= rank:
                return (lower + (bound - lower) * (rank - below) / (count - below)) / 1000
            lower, below = bound, count
        return lower / 1000

    def _before(self, seconds: float) -> tuple[float, Mapping[str, int]]:
        """Return the oldest sample that is no older than ``seconds`` before the last one."""
        if not self._samples:
            return 0.0, {}
        begin = self._samples[-1][0] - seconds
        return next(sample for sample in self._samples if sample[0] >= begin)
