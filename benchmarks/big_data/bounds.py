"""The bounds that a run must keep, and the sampling of peak memory."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from threading import Event, Thread

from tests.live.processes import memory_bytes

BEYOND_BUDGET_MIB = 150
_SAMPLE_SECONDS = 0.1


@dataclass
class Bounds:
    """Checks measurements against their bounds. ``violations`` lists the violated bounds."""

    violations: list[str] = field(default_factory=list[str])

    def check(self, name: str, measured: float, bound: float, *, at_least: bool = False) -> None:
        """Print a measurement and its bound, and record a violation."""
        holds = measured >= bound if at_least else measured <= bound
        print(f"  {name}: {measured:,.4g} (bound {bound:,.4g}){'' if holds else '  VIOLATED'}", flush=True)
        if not holds:
            self.violations.append(name)


class PeakMemory:
    """Samples the memory of each of some processes, together with its children, and keeps the highest figure."""

    def __init__(self, process_ids: Callable[[], Sequence[int]]) -> None:
        self._process_ids, self._peak_bytes, self._stop = process_ids, 0, Event()
        self._thread = Thread(target=self._sample, daemon=True)
        self._thread.start()

    def stop(self) -> int:
        """Stop sampling, and return the peak in MiB."""
        self._stop.set()
        self._thread.join()
        return self._peak_bytes >> 20

    def _sample(self) -> None:
        while not self._stop.wait(_SAMPLE_SECONDS):
            self._peak_bytes = max([self._peak_bytes, *map(memory_bytes, self._process_ids())])
