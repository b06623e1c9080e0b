"""The discrete-event scheduler.

Events run in order of virtual time. Events with the same time run in the order in which they were scheduled.
"""

import heapq
from collections.abc import Callable

Act = Callable[[], object]
_POLL_SECONDS = 0.5


class Timeline:
    """The event queue of a simulation. ``now`` is the virtual time in seconds."""

    def __init__(self) -> None:
        self.now = 0.0
        self._events: list[tuple[float, int, Act]] = []
        self._sequence_number = 0

    def at(self, instant: float, act: Act) -> None:
        """Schedule ``act`` for the virtual time ``instant``. A time in the past is treated as now."""
        self._sequence_number += 1
        heapq.heappush(self._events, (instant if instant >= self.now else self.now, self._sequence_number, act))

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> None:
        """Run the events of the next ``seconds``. ``until`` is evaluated before each one, and stops the run if true."""
        end, events, pop = self.now + seconds, self._events, heapq.heappop
        while until is None or not until():
            if not events or events[0][0] > end:
                self.now = end
                return
            self.now, _, act = pop(events)
            act()

    def poll(self, seconds: float, is_done: Callable[[], bool]) -> bool:
        """Evaluate a costly predicate after every half second, and return whether it is true within ``seconds``."""
        end = self.now + seconds
        while self.now < end:
            self.run(_POLL_SECONDS)
            if is_done():
                return True
        return False
